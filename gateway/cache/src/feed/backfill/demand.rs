//! The old revisions that watches want to resume from, and the order in which they are tried.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Failure;

/// After a temporary failure, watches are forwarded without waiting for this long.
pub(super) const RETRY_AFTER: Duration = Duration::from_secs(10);

/// A request that does not fit is repeated after the next attempt.
const WANTED_MAX: usize = 4096;

/// After a temporary failure, this revision and older ones are not tried again for a while.
#[derive(Clone, Copy)]
struct Postponed {
    revision: u64,
    until: Instant,
}

#[derive(Default)]
struct State {
    wanted: BTreeSet<u64>,
    /// For each kind of failure, the newest revision that had it. Older ones would fail alike.
    expired: u64,
    failed: u64,
    postponed: Option<Postponed>,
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

    pub(super) fn failure(&self, revision: u64, now: Instant) -> Option<Failure> {
        let state = self.state.lock();
        let is_postponed = |it: Postponed| revision <= it.revision && now < it.until;
        if revision <= state.expired {
            Some(Failure::Expired)
        } else if revision <= state.failed {
            Some(Failure::Permanent)
        } else if state.postponed.is_some_and(is_postponed) {
            Some(Failure::Temporary)
        } else {
            None
        }
    }

    pub(super) fn add(&self, revision: u64) {
        let mut state = self.state.lock();
        if state.wanted.insert(revision) {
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
        let skipped = if state.is_searching {
            state.wanted.len() / 2
        } else {
            0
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

    /// Records the result of an attempt.
    pub(super) fn settle(&self, revision: u64, result: Result<(), Failure>, now: Instant) {
        let state = &mut *self.state.lock();
        // A success also covers all newer revisions, and a failure all older ones.
        match result {
            Ok(()) => state.wanted.retain(|wanted| *wanted < revision),
            Err(Failure::Expired) => state.expired = state.expired.max(revision),
            Err(Failure::Permanent) => state.failed = state.failed.max(revision),
            Err(Failure::Temporary) => {
                let until = now + RETRY_AFTER;
                state.postponed = Some(Postponed { revision, until });
            }
        }
        if result.is_err() {
            state.wanted.retain(|wanted| *wanted > revision);
        }
        state.is_searching = (state.is_searching || result.is_err()) && !state.wanted.is_empty();
    }
}

#[cfg(test)]
mod tests {
    use sluice_core::runtime::clock;

    use super::*;

    #[test]
    fn the_oldest_available_revision_is_found_in_few_attempts() {
        let now = clock::now();
        for (oldest, attempts_max) in [(1, 1), (700, 12), (2001, 12)] {
            let demand = Demand::default();
            let mut attempts = 0;
            (1..=2000).for_each(|revision| demand.add(revision));
            while let Some(revision) = demand.choose() {
                let result = (revision >= oldest).then_some(()).ok_or(Failure::Expired);
                demand.settle(revision, result, now);
                attempts += 1;
            }
            assert!(attempts <= attempts_max, "{attempts} for {oldest}");
            assert_eq!(demand.failure(oldest, now), None);
            assert_eq!(demand.failure(oldest - 1, now), Some(Failure::Expired));
        }
    }

    #[test]
    fn a_temporary_failure_is_forgotten() {
        let demand = Demand::default();
        let now = clock::now();
        demand.settle(5, Err(Failure::Temporary), now);
        assert_eq!(demand.failure(4, now), Some(Failure::Temporary));
        assert_eq!(demand.failure(4, now + RETRY_AFTER), None);
    }
}
