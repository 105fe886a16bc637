//! Connects the watch cache to the rest of the process: the metastore and the metrics.

use std::sync::Arc;

use arc_swap::ArcSwap;
use sluice_cache::{AuthorizationStatus, FeedStatus, Metastore, PrefixChanges};
use sluice_metastore::events::Watch;
use sluice_metastore::read::{Projection, Range};
use sluice_metastore::{KeyRange, Revision, Store};
use sluice_observe::telemetry::{CacheMetric, Reading, Telemetry};

use crate::snapshot::RoutingSnapshot;

/// Batches of 512 changes that one read looks at. A feed that is further behind uses a probe.
const BATCHES_MAX: usize = 8;

/// The store of this process, which is its only writer.
pub(super) struct LocalStore(pub(super) Store);

impl Metastore for LocalStore {
    fn revision(&self) -> u64 {
        self.0.revision().get()
    }

    fn mod_revision(&self, key: &str) -> Option<u64> {
        let mut query = Range::of(KeyRange::Key(key.to_owned().into()));
        query.projection = Projection::KeysOnly;
        let found = self.0.range(&query).ok()?;
        found.records.first().map(|it| it.mod_revision().get())
    }

    fn changes(&self, prefix: &str, after: u64) -> Option<PrefixChanges> {
        let current = self.0.revision();
        let watch = Watch {
            range: KeyRange::prefix(prefix.as_bytes()),
            start: Some(Revision::new(after).next()),
            want_previous: false,
        };
        let (mut watcher, mut newest) = (self.0.watch(watch).ok()?, None);
        for _ in 0..BATCHES_MAX {
            let batch = watcher.poll_now().ok()?;
            let last = batch.and_then(|mut it| it.events.pop());
            newest = last.map(|it| it.change.revision().get()).or(newest);
            if watcher.through() >= current {
                return Some(PrefixChanges::new(newest, watcher.through().get()));
            }
        }
        None
    }
}

/// The feeds of all clusters.
pub(super) fn status(snapshot: &RoutingSnapshot) -> Vec<FeedStatus> {
    snapshot
        .caches()
        .flat_map(|(_, cache)| cache.status())
        .collect()
}

/// How each cluster's cache authorizes reads.
pub(super) fn authorization(snapshot: &RoutingSnapshot) -> Vec<AuthorizationStatus> {
    let caches = snapshot.caches();
    caches.map(|(_, cache)| cache.authorization()).collect()
}

pub(super) fn register_metrics(telemetry: &Telemetry, snapshot: Arc<ArcSwap<RoutingSnapshot>>) {
    telemetry.observe_cache(Arc::new(move |metric| readings(&snapshot.load(), metric)));
}

fn readings(snapshot: &RoutingSnapshot, metric: CacheMetric) -> Vec<Reading> {
    let value: fn(&FeedStatus) -> u64 = match metric {
        CacheMetric::Requests => return requests(snapshot),
        CacheMetric::AllowedLocally => return by_cluster(snapshot, |it| it.allowed_locally),
        CacheMetric::Reviews => return by_cluster(snapshot, |it| it.reviews),
        CacheMetric::AuthorizationFallback => {
            return by_cluster(snapshot, |it| u64::from(it.state == "fallback"));
        }
        CacheMetric::Ready => |it| u64::from(it.state == "ready"),
        CacheMetric::Objects => |it| it.objects,
        CacheMetric::Bytes => |it| it.held_bytes + it.history_bytes + it.compressed_bytes,
        CacheMetric::Lag => |it| it.lag_seconds,
        CacheMetric::Watchers => |it| it.watchers,
        CacheMetric::SlowWatches => |it| it.slow_watches_closed,
        CacheMetric::Relists => |it| it.relists,
        CacheMetric::Mismatches => |it| it.mismatches,
        _ => return Vec::new(),
    };
    let reading = |feed: FeedStatus| Reading {
        value: value(&feed),
        labels: vec![
            ("cluster", feed.cluster),
            ("resource", feed.resource),
            ("version", feed.version),
            ("encoding", feed.encoding),
        ],
    };
    status(snapshot).into_iter().map(reading).collect()
}

fn by_cluster(snapshot: &RoutingSnapshot, value: fn(&AuthorizationStatus) -> u64) -> Vec<Reading> {
    let reading = |status: AuthorizationStatus| Reading {
        value: value(&status),
        labels: vec![("cluster", status.cluster)],
    };
    authorization(snapshot).into_iter().map(reading).collect()
}

fn requests(snapshot: &RoutingSnapshot) -> Vec<Reading> {
    let of_clusters = snapshot.caches().flat_map(|(cluster, cache)| {
        cache.request_counts().into_iter().map(move |it| Reading {
            value: it.count,
            labels: vec![
                ("cluster", cluster.to_owned()),
                ("resource", it.resource),
                ("result", it.result.to_owned()),
            ],
        })
    });
    of_clusters.collect()
}
