//! Lets only a few requests of a resource start while nothing is known of its objects' size.
//!
//! A burst of large requests would be admitted at one seat each, and its first response would come
//! only after the harm is done. So a few go ahead as *trials*, and the others wait here until one
//! has succeeded. They wait outside the lane's queue, where they would hold up their clients' other
//! requests.

use foldhash::HashMap;

use super::queue::FairQueue;

/// The trials of one resource that may work at once, for each endpoint. An apiserver bears so many
/// requests of large objects.
pub(super) const TRIALS_MAX: usize = 8;

/// The trials of one resource in one lane, and the requests that wait for their result.
#[derive(Debug, Default)]
pub(super) struct Gate {
    pub(super) queue: FairQueue,
    /// Those that have passed and not ended.
    pub(super) trials: usize,
    /// The part of `trials` that only waited at the last tick.
    pub(super) idle_trials: usize,
}

impl Gate {
    /// A trial that only waits, as for a webhook, makes room for two more. The gate therefore opens
    /// within seconds, but not at once, in case the apiserver was only slow to begin.
    pub(super) fn has_room(&self, endpoints: usize) -> bool {
        self.trials < TRIALS_MAX * endpoints + 2 * self.idle_trials.min(self.trials)
    }

    pub(super) fn is_unused(&self) -> bool {
        self.trials == 0 && self.queue.len() == 0
    }
}

/// The gates by group: a resource in one lane. Bounded by the pool's requests.
pub(super) type Gates = HashMap<u64, Gate>;
