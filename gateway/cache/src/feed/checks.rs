//! Lets feeds with few readers rely on each other's periodic proofs.
//!
//! An apiserver that has lost etcd is stuck for all resources, so the proof of any one finds that.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use sluice_core::runtime::clock;

use super::Feed;

/// What 16 informers amount to.
const FEW_USES: f64 = 3200.0;

/// Below etcd's compaction interval, so that the feed's revision can still be listed.
const OWN_CHECK_EVERY: Duration = Duration::from_secs(240);

/// A list of a smaller resource costs an apiserver no more than the probes that would save it.
const SMALL_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy)]
pub(super) struct Check {
    began: Instant,
    /// The reads that the feed had served by then.
    hits: u64,
}

impl Feed {
    fn has_few_readers(&self) -> bool {
        self.shared.settings.load().is_automatic && self.uses(clock::now()) < FEW_USES
    }

    /// Whether finding out that the cluster is quiet saves more than it costs.
    pub(crate) fn gains_from_quiet(&self) -> bool {
        self.raw_bytes() >= SMALL_BYTES || !self.has_few_readers()
    }

    pub(crate) fn note_check(&self) {
        *self.last_check.lock() = Some(Check {
            began: clock::now(),
            hits: self.counts.hits.load(Ordering::Relaxed),
        });
    }

    /// Makes every feed check itself when it is next due.
    pub(crate) fn note_first_failure(&self) {
        if let Some(cache) = self.shared.cache.upgrade() {
            for feed in cache.feeds.load().iter() {
                *feed.last_check.lock() = None;
            }
        }
    }

    /// Whether a check of its apiserver within `interval` can stand in for its own.
    pub(crate) fn may_skip_check(&self, interval: Duration, uses_metastore: bool) -> bool {
        let Some(own) = *self.last_check.lock() else {
            return false;
        };
        // The check also confirms the metastore, on whose word consistent reads are served.
        let needs_own = uses_metastore && self.counts.hits.load(Ordering::Relaxed) > own.hits;
        if needs_own || clock::since(own.began) >= OWN_CHECK_EVERY || !self.has_few_readers() {
            return false;
        }
        let endpoint = self.endpoint();
        let stands_in = |other: &Arc<Feed>| {
            let check = *other.last_check.lock();
            check.is_some_and(|check| clock::since(check.began) < interval)
                && other.endpoint() == endpoint
                && other.current().is_some()
        };
        let cache = self.shared.cache.upgrade();
        cache.is_some_and(|cache| cache.feeds.load().iter().any(stands_in))
    }
}
