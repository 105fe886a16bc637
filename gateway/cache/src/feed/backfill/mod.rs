//! Lets watches resume from before a feed's list, as all do after a restart of the gateway.
//!
//! The clients' own versions say how far back to go. The watch of one object that is older than its
//! version has missed nothing. For any other, one upstream watch replays the missing events.

mod demand;
mod replay;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;
use tokio::time::sleep;

use super::{CROWD_SIZE, Feed, Phase, SourceError};
use crate::contents::Contents;
use crate::selector::Selector;
use demand::Demand;

/// The apiserver itself may wait three seconds for etcd.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Rounds over the apiservers, after which the watches of a revision stay forwarded.
const ROUNDS_MAX: usize = 3;
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// What a watch needs from an apiserver before the cache can continue it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// That etcd still has its revision. A restore from a backup takes objects back to older
    /// versions, and marks all earlier revisions as compacted.
    NoRestore,
    /// The events since its revision.
    Events,
}

/// Whether the cache can continue a watch that has had every event up to some revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resumption {
    /// With the changes above this revision.
    Above(u64),
    Needs(Evidence),
    Impossible,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    Temporary,
    /// The revision has expired, or its events do not fit in memory.
    Permanent,
}

impl From<SourceError> for Failure {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::Expired | SourceError::Malformed(_) => Failure::Permanent,
            _ => Failure::Temporary,
        }
    }
}

#[derive(Default)]
pub(crate) struct Backfill {
    no_restore: Demand,
    events: Demand,
    /// The watches that came too early since the last requests were settled.
    early_watches: AtomicUsize,
    progressed: Arc<Notify>,
}

impl Backfill {
    fn demand(&self, evidence: Evidence) -> &Demand {
        match evidence {
            Evidence::NoRestore => &self.no_restore,
            Evidence::Events => &self.events,
        }
    }

    /// Forgets what it has learned about the previous contents.
    pub(super) fn reset(&self) {
        self.no_restore.reset();
        self.events.reset();
    }

    /// Only for a watch that has been authorized.
    pub(crate) fn request(&self, evidence: Evidence, revision: u64) {
        self.demand(evidence).add(revision);
    }

    /// Counts a watch that the feed cannot continue yet. Returns whether there are many.
    pub(crate) fn note_early_watch(&self) -> bool {
        self.early_watches.fetch_add(1, Ordering::Relaxed) >= CROWD_SIZE
    }

    /// Completes when the feed may be able to continue more watches than at this call.
    pub(crate) fn progressed(&self) -> OwnedNotified {
        Arc::clone(&self.progressed).notified_owned()
    }

    pub(crate) fn note_progress(&self) {
        self.progressed.notify_waiters();
    }
}

impl Feed {
    pub(crate) fn resumption(
        &self,
        contents: &Contents,
        selector: &Selector,
        seen: u64,
    ) -> Resumption {
        if seen >= contents.oldest_revision() {
            return Resumption::Above(seen);
        }
        let may_be_wrong = self.was_wrong.lock().is_some_and(|(last, _)| seen <= last);
        if may_be_wrong || self.gap_after(seen).is_some() || contents.retired.is_cancelled() {
            return Resumption::Impossible;
        }
        // Read first, so that the object is known to be unchanged up to it.
        let revision = contents.resume_revision().max(contents.oldest_revision());
        let object = selector.single_key().and_then(|key| contents.get(key));
        let is_unchanged = object.is_some_and(|object| object.resource_version() <= seen);
        if is_unchanged && contents.descends_from(seen) {
            Resumption::Above(revision)
        } else if is_unchanged && self.backfill.no_restore.may_reach(seen) {
            Resumption::Needs(Evidence::NoRestore)
        } else if contents.can_prepend_history() && self.backfill.events.may_reach(seen) {
            Resumption::Needs(Evidence::Events)
        } else {
            Resumption::Impossible
        }
    }

    /// Requests what an authorized watch needs, and returns when that has succeeded or failed.
    pub(crate) async fn fill_back(&self, contents: &Contents, selector: &Selector, seen: u64) {
        loop {
            let progressed = self.backfill.progressed();
            let Resumption::Needs(evidence) = self.resumption(contents, selector, seen) else {
                return;
            };
            self.backfill.request(evidence, seen);
            progressed.await;
        }
    }
}

/// Fetches one kind of evidence whenever watches request it.
pub(super) async fn run(feed: &Feed, contents: &Contents, evidence: Evidence) -> Infallible {
    let (backfill, demand) = (&feed.backfill, feed.backfill.demand(evidence));
    loop {
        let revision = demand.next().await;
        let is_reached = Box::pin(fetch(feed, contents, evidence, revision)).await;
        let resource = feed.key.name();
        tracing::debug!(resource, ?evidence, revision, is_reached, "backfill ended");
        if demand.settle(revision, is_reached) {
            backfill.early_watches.store(0, Ordering::Relaxed);
        }
        backfill.note_progress();
    }
}

/// Tries each apiserver, because one that has restarted lacks the history that others have.
async fn fetch(feed: &Feed, contents: &Contents, evidence: Evidence, revision: u64) -> bool {
    let mut link = feed.link.subscribe();
    for _ in 0..ROUNDS_MAX {
        drop(link.wait_for(|link| link.phase == Phase::Ready).await);
        let (own, usable) = (feed.endpoint(), feed.shared.cluster.usable_endpoints());
        let mut endpoints = feed.endpoints();
        endpoints.retain(|endpoint| own.as_ref() == Some(endpoint) || usable.contains(endpoint));
        let mut is_final = !endpoints.is_empty();
        for endpoint in endpoints {
            let source = feed.source(&endpoint);
            let result = match evidence {
                Evidence::NoRestore => {
                    let is_namespaced = contents.codec.is_namespaced;
                    let check = source.check_stored(is_namespaced, revision, REQUEST_TIMEOUT);
                    let checked = check.await.map_err(Failure::from);
                    checked.map(|()| contents.note_ancestor(revision))
                }
                Evidence::Events => {
                    replay::extend_history(source, contents, &feed.shared.budget, revision).await
                }
            };
            match result {
                Ok(()) => return true,
                Err(failure) => is_final &= failure == Failure::Permanent,
            }
        }
        if is_final {
            break;
        }
        sleep(ROUND_PAUSE).await;
    }
    false
}
