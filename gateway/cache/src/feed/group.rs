//! Keeps the feeds of pods, Secrets and ConfigMaps at one apiserver.
//!
//! A kubelet has one connection, so a new pod does not overtake the change of its Secret by much.
//! With feeds at two apiservers, it would for as long as one of them hangs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use sluice_core::runtime::clock;
use sluice_proxy::forward::PreferredEndpoint;
use tokio::time::sleep;

use super::{Connection, Feed, FeedKey, Phase};
use crate::cache::Cache;

/// A feed that the group's apiserver has turned away tries it again after this long. The group
/// follows such a feed no more often, in case no apiserver serves all three.
pub(super) const REJOIN_AFTER: Duration = Duration::from_secs(30);

/// The pods go on without the others after this long, well before their clients stop waiting.
const VOLUMES_WAIT_MAX: Duration = Duration::from_secs(5);

/// Nothing marks the end of the events that a resumed watch has missed, but they come at once.
const REPLAY_TIME: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct Group {
    endpoint: Option<Arc<str>>,
    followed_at: Option<Instant>,
}

impl FeedKey {
    fn is_of_volumes(&self) -> bool {
        self.is_core("secrets") || self.is_core("configmaps")
    }

    fn is_grouped(&self) -> bool {
        self.is_core("pods") || self.is_of_volumes()
    }
}

impl Cache {
    /// The apiserver that knows every pod that a node has had from the cache.
    pub(crate) fn pods_endpoint(&self) -> Option<PreferredEndpoint> {
        let feeds = self.feeds.load();
        let mut pods = feeds.iter().filter(|feed| feed.key.is_core("pods"));
        pods.find_map(|feed| feed.endpoint())
            .map(PreferredEndpoint::new)
    }
}

impl Feed {
    fn group_members(&self) -> Vec<Arc<Feed>> {
        let Some(cache) = self.shared.cache.upgrade() else {
            return Vec::new();
        };
        let feeds = cache.feeds.load();
        let members = feeds.iter().filter(|feed| feed.key.is_grouped());
        members.cloned().collect()
    }

    /// As [`Feed::ranked_alone`], but the group's apiserver comes first. The group takes another
    /// if that one stops working, or any of its feeds falls behind there.
    pub(super) fn ranked_endpoints(&self) -> Vec<Arc<str>> {
        let mut endpoints = self.ranked_alone();
        if !self.key.is_grouped() {
            return endpoints;
        }
        let working = self.working_endpoints();
        let members = self.group_members();
        let mut group = self.shared.group.lock();
        let current = group.endpoint.take();
        // The balancer offers only a few of many endpoints.
        let is_omitted = |it: &Arc<str>| working.contains(it) && !endpoints.contains(it);
        let omitted = current.clone().filter(is_omitted);
        endpoints.extend(omitted);
        // Working apiservers come first. Among them, those at which no member fell behind come
        // before the others, and the group's current one wins a tie.
        endpoints.sort_by_cached_key(|endpoint| {
            let avoided = members.iter().filter_map(|it| it.avoided_since(endpoint));
            let is_other = current.as_ref() != Some(endpoint);
            (!working.contains(endpoint), avoided.max(), is_other)
        });
        group.endpoint = endpoints.first().cloned();
        endpoints
    }

    /// The group's apiserver, if this feed is in the group.
    pub(super) fn group_endpoint(&self) -> Option<Arc<str>> {
        let ranked = self.key.is_grouped().then(|| self.ranked_endpoints());
        ranked?.into_iter().next()
    }

    /// Takes the group along to `endpoint`, because its watch has failed at `missed`.
    pub(super) fn lead_group(&self, missed: &Arc<str>, endpoint: &Arc<str>) {
        if !self.key.is_grouped() || !self.working_endpoints().contains(endpoint) {
            return;
        }
        let mut group = self.shared.group.lock();
        let is_due = group
            .followed_at
            .is_none_or(|at| clock::since(at) >= REJOIN_AFTER);
        if is_due && group.endpoint.as_ref() == Some(missed) {
            group.endpoint = Some(Arc::clone(endpoint));
            group.followed_at = Some(clock::now());
        }
    }

    /// Lets Secrets and ConfigMaps catch up before the pods resume at `endpoint`.
    pub(super) async fn wait_for_volumes(&self, endpoint: &Arc<str>) {
        if !self.key.is_core("pods") || self.link.borrow().phase != Phase::Reconnecting {
            return;
        }
        let began = clock::now();
        while clock::since(began) < VOLUMES_WAIT_MAX && self.are_volumes_behind(endpoint) {
            sleep(REPLAY_TIME).await;
        }
    }

    fn are_volumes_behind(&self, endpoint: &Arc<str>) -> bool {
        let members = self.group_members();
        let chosen = self.group_endpoint();
        let mut volumes = members.iter().filter(|feed| feed.key.is_of_volumes());
        volumes.any(|feed| {
            let link = feed.link.borrow();
            match (link.phase, &link.connection) {
                (
                    Phase::Ready,
                    Some(Connection {
                        endpoint: own,
                        since,
                    }),
                ) => {
                    let has_moved = own == endpoint || chosen.as_ref() == Some(own);
                    !has_moved || clock::since(*since) < REPLAY_TIME
                }
                (phase, _) => phase == Phase::Reconnecting,
            }
        })
    }
}
