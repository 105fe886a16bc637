//! Lets only a few similar requests start while their size is unknown.
//!
//! A burst of large requests would be admitted at one seat each, and its first response would come
//! only after the harm is done. So a few go ahead as *trials*, and the others wait here until one
//! has shown their size. They wait outside the lane's queue, where they would hold up their clients'
//! other requests.

use foldhash::HashMap;

use super::queue::FairQueue;

/// The requests for objects that may work at once, for each endpoint. An apiserver bears so many
/// large ones.
pub(super) const OBJECT_TRIALS: usize = 8;

/// The same for lists. The initial limit admits so many of any size.
const LIST_TRIALS: usize = 2;

/// The further lists that may hang at each endpoint, where each may keep its objects in memory.
const IDLE_LISTS_MAX: usize = 13;

/// The trials in progress, and the requests that wait for their result.
#[derive(Debug, Default)]
pub(super) struct Gate {
    pub(super) queue: FairQueue,
    /// Those that have passed and not ended. The pool's `insert` and `remove` count them.
    pub(super) trials: usize,
    /// The part of `trials` that only waited at the last tick.
    pub(super) idle_trials: usize,
    /// The room that harmless trials have added.
    widening: usize,
}

impl Gate {
    /// Whether another trial may begin.
    ///
    /// A trial that only waits, as for a webhook, makes room for more. The gate therefore opens
    /// within seconds, but not at once, in case the apiserver was only slow to begin.
    pub(super) fn has_room(&self, is_list: bool, endpoints: usize) -> bool {
        let idle = self.idle_trials.min(self.trials);
        let width = if is_list {
            LIST_TRIALS * endpoints + idle.min(IDLE_LISTS_MAX * endpoints)
        } else {
            OBJECT_TRIALS * endpoints + 2 * idle
        };
        self.trials < width + self.widening
    }

    /// Lets two trials follow one that is about to end, and was harmless but priced no others. Room
    /// that is not used shrinks again, or a trickle would open the gate for the next storm.
    /// `trials` includes the one that ends.
    pub(super) fn widen(&mut self, trials: usize) {
        self.widening = trials.min(self.widening + 1);
    }

    pub(super) fn is_unused(&self) -> bool {
        self.trials == 0 && self.queue.len() == 0
    }
}

/// In each lane, one gate for the lists of a collection, and one for each verb on the objects of a
/// resource. Bounded by the pool's requests.
pub(super) type Gates = HashMap<u64, Gate>;
