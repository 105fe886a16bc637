//! The old revisions that watches want to resume from, and the order in which they are tried.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// A request that does not fit is repeated after the next attempt.
const WANTED_MAX: usize = 4096;

#[derive(Default)]
struct State {
    wanted: BTreeSet<u64>,
    /// This revision and all older ones are out of reach.
    failed: u64,
    /// Set from a failure until nothing is wanted.
    is_searching: bool,
}

#[derive(Default)]
pub(super) struct Demand {
    state: Mutex<State>,
    added: Notify,
}

impl Demand {
    pub(super) fn reset(&self) {
        *self.state.lock() = State::default();
    }

    pub(super) fn may_reach(&self, revision: u64) -> bool {
        revision > self.state.lock().failed
    }

    pub(super) fn add(&self, revision: u64) {
        let mut state = self.state.lock();
        if revision > state.failed && state.wanted.insert(revision) {
            if state.wanted.len() > WANTED_MAX {
                state.wanted.pop_last();
            }
            self.added.notify_one();
        }
    }

    /// The oldest revision, which covers all others. If that has failed, the median, so that
    /// thousands of expired ones take a dozen attempts.
    fn choose(&self) -> Option<u64> {
        let state = self.state.lock();
        let skipped = match state.is_searching {
            true => state.wanted.len() / 2,
            false => 0,
        };
        state.wanted.iter().nth(skipped).copied()
    }

    pub(super) async fn next(&self) -> u64 {
        loop {
            match self.choose() {
                Some(revision) => return revision,
                None => self.added.notified().await,
            }
        }
    }

    /// Records the result of an attempt. Returns whether that settles all requests.
    pub(super) fn settle(&self, revision: u64, is_reached: bool) -> bool {
        let mut state = self.state.lock();
        if is_reached {
            state.wanted.retain(|wanted| *wanted < revision);
        } else {
            state.wanted.retain(|wanted| *wanted > revision);
            (state.failed, state.is_searching) = (revision, true);
        }
        let is_done = state.wanted.is_empty();
        state.is_searching &= !is_done;
        is_done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_available_revision_is_found_in_few_attempts() {
        for (oldest, attempts_max) in [(1, 1), (700, 12), (2001, 12)] {
            let (demand, mut attempts) = (Demand::default(), 0);
            (1..=2000).for_each(|revision| demand.add(revision));
            while let Some(revision) = demand.choose() {
                demand.settle(revision, revision >= oldest);
                attempts += 1;
            }
            assert!(attempts <= attempts_max, "{attempts} for {oldest}");
            assert!(demand.may_reach(oldest) && !demand.may_reach(oldest - 1));
        }
    }
}
