//! The retries of one request that may have been executed.

use std::sync::atomic::Ordering;

use crate::upstream::Cluster;

/// One retry gets past a single failed endpoint. More would multiply the load of a failing cluster.
const REPLAYS_MAX: u32 = 1;

/// How many such retries a request has had.
#[derive(Default)]
pub(super) struct Replays(u32);

impl Replays {
    pub(super) fn is_unused(&self) -> bool {
        self.0 == 0
    }

    /// Counts one more, if the request's limit and the cluster's budget allow it.
    pub(super) fn take(&mut self, cluster: &Cluster) -> bool {
        if self.0 >= REPLAYS_MAX {
            return false;
        }
        if !cluster.retry_budget.withdraw() {
            let refused = &cluster.counters.retries_refused;
            refused.fetch_add(1, Ordering::Relaxed);
            return false;
        }
        self.0 += 1;
        true
    }
}
