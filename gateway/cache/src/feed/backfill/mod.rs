//! Lets watches resume from before a feed's list, as all do after a restart of the gateway.
//!
//! The clients' own versions say how far back to go, and one upstream watch replays the events since.
//! An object that looks unchanged needs that too: after a restore from a backup, an upgrade or a new
//! definition, only the apiserver's 410 shows that its clients hold something else.

mod demand;
mod expiries;
mod replay;

use std::convert::Infallible;
use std::sync::Arc;

use sluice_core::runtime::clock;
use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;
use tokio::time::timeout;

use super::{Arrivals, Feed, Phase};
use crate::contents::Contents;
use demand::{Demand, RETRY_AFTER};
use expiries::SentExpiries;

/// Whether the cache has the events above some revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum History {
    Complete,
    /// The cache lacks them, and can request them from an apiserver.
    Missing,
    /// Every apiserver has responded with a 410 to a watch from that revision.
    Expired,
    /// The cache cannot get them, although an apiserver may have them.
    Unavailable,
}

/// Why an apiserver could not extend the history. If the apiservers fail differently, the variant
/// that is declared first applies, so a revision is `Expired` only if it has expired at all of
/// them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Failure {
    /// A later attempt may succeed.
    Temporary,
    /// etcd has compacted the objects' earlier states, or the events do not fit in memory.
    Permanent,
    /// The apiserver has responded to the watch with a 410.
    Expired,
}

/// The old revisions that a feed's watches want, and the results of fetching them.
#[derive(Default)]
pub(crate) struct Backfill {
    demand: Demand,
    pub(crate) sent_expiries: SentExpiries,
    /// When the last watches arrived that resume from before the history. It detects a burst.
    pub(crate) misses: Arrivals,
    progressed: Arc<Notify>,
}

impl Backfill {
    /// Forgets the requests and results for the previous contents.
    pub(super) fn reset(&self) {
        self.demand.reset();
        self.sent_expiries.clear();
    }

    /// Asks for the events above `revision`. Call this only for a watch that has been authorized,
    /// or for a node's watch that waits for the pods to load.
    pub(crate) fn request(&self, revision: u64) {
        self.demand.add(revision);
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
    /// Whether `contents` have, or can get, every event above the revision `seen`.
    pub(crate) fn history_above(&self, contents: &Contents, seen: u64) -> History {
        if seen >= contents.oldest_revision() {
            return History::Complete;
        }
        // Missed events cannot correct a client that may hold wrong objects, and no apiserver has
        // the events of a gap.
        let wrong = self.previous.lock().wrong;
        let may_be_wrong = wrong.is_some_and(|wrong| seen <= wrong.last_revision);
        if may_be_wrong || self.gap_after(seen).is_some() || contents.retired.is_cancelled() {
            return History::Unavailable;
        }
        match self.backfill.demand.failure(seen, clock::now()) {
            None if contents.can_prepend_history() => History::Missing,
            Some(Failure::Expired) => History::Expired,
            None | Some(Failure::Temporary | Failure::Permanent) => History::Unavailable,
        }
    }

    /// Requests the events that an authorized watch needs, and waits for the result.
    pub(crate) async fn fill_back(&self, contents: &Contents, seen: u64) {
        loop {
            // This subscribes before the check, so that it misses no result in between.
            let progressed = self.backfill.progressed();
            if self.history_above(contents, seen) != History::Missing {
                return;
            }
            self.backfill.request(seen);
            progressed.await;
        }
    }
}

/// Extends the history whenever watches request it.
pub(super) async fn run(feed: &Feed, contents: &Contents) -> Infallible {
    let demand = &feed.backfill.demand;
    let mut link = feed.link.subscribe();
    let mut is_postponed = false;
    loop {
        let revision = if is_postponed {
            timeout(RETRY_AFTER, demand.next()).await.ok()
        } else {
            Some(demand.next().await)
        };
        let Some(revision) = revision else {
            // The pause after a temporary failure is over. A quiet relayed watch repeats its
            // request only when it is woken.
            is_postponed = false;
            feed.backfill.note_progress();
            continue;
        };
        drop(link.wait_for(|link| link.phase == Phase::Ready).await);
        let result = Box::pin(fetch(feed, contents, revision)).await;
        tracing::debug!(
            resource = feed.key.name(),
            revision,
            ?result,
            "backfill ended"
        );
        is_postponed |= result == Err(Failure::Temporary);
        demand.settle(revision, result, clock::now());
        feed.backfill.note_progress();
    }
}

/// Tries each apiserver, because one that has restarted lacks the history that others have.
async fn fetch(feed: &Feed, contents: &Contents, revision: u64) -> Result<(), Failure> {
    let own = feed.endpoint();
    let usable = feed.shared.cluster.usable_endpoints();
    let mut endpoints = feed.endpoints();
    endpoints.retain(|endpoint| own.as_ref() == Some(endpoint) || usable.contains(endpoint));
    let mut failures = Vec::new();
    for endpoint in endpoints {
        let source = feed.source(&endpoint);
        let budget = &feed.shared.budget;
        match replay::extend_history(source, contents, budget, revision).await {
            Ok(()) => return Ok(()),
            Err(failure) => failures.push(failure),
        }
    }
    Err(failures.into_iter().min().unwrap_or(Failure::Temporary))
}
