//! The Leases for which an apiserver has recently confirmed how a renewal is stored.

use std::hash::{BuildHasher as _, Hash};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use foldhash::quality::FixedState;
use parking_lot::Mutex;
use sluice_core::runtime::bounds::Bound;

/// Each Lease has one renewal forwarded in this time, which is every sixth of a kubelet. It also
/// bounds how long a change at the apiservers, such as encryption, goes unnoticed.
const PERIOD: Duration = Duration::from_secs(60);

/// Four times the largest supported cluster.
const ENTRIES_MAX: usize = 200_000;

/// A hash of the user and of the headers that affect the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Caller(u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    /// Of the last renewal. Any other write to the Lease makes the entry useless.
    pub(super) revision: u64,
    caller: Caller,
    expires: Instant,
}

#[derive(Default)]
struct State {
    by_key: HashMap<Box<str>, Entry>,
    next_sweep: Option<Instant>,
    /// The time from which periods are counted.
    origin: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Verified {
    state: Mutex<State>,
    hasher: foldhash::quality::RandomState,
}

impl Verified {
    pub(super) fn caller(&self, parts: impl Hash) -> Caller {
        Caller(self.hasher.hash_one(parts))
    }

    /// Removes the entry, so that only a renewal that succeeds keeps it.
    pub(super) fn take(&self, key: &str, caller: Caller, now: Instant) -> Option<Entry> {
        let entry = self.state.lock().by_key.remove(key);
        entry.filter(|it| it.caller == caller && now < it.expires)
    }

    /// Each Lease expires at its own point of the period. Otherwise nodes that were confirmed
    /// together, as after a restart, would keep reaching the apiservers together.
    pub(super) fn confirm(&self, key: &str, caller: Caller, revision: u64, now: Instant) {
        let origin = *self.state.lock().origin.get_or_insert(now);
        let offset = u128::from(FixedState::default().hash_one(key));
        let passed =
            (now.saturating_duration_since(origin).as_nanos() + offset) % PERIOD.as_nanos();
        let passed = u64::try_from(passed).map_or(PERIOD, Duration::from_nanos);
        let entry = Entry {
            revision,
            caller,
            expires: now + PERIOD.saturating_sub(passed),
        };
        self.put(key, entry, now);
    }

    pub(super) fn put(&self, key: &str, entry: Entry, now: Instant) {
        let state = &mut *self.state.lock();
        if state.next_sweep.is_none_or(|it| it <= now) {
            state.by_key.retain(|_, it| now < it.expires);
            state.next_sweep = Some(now + PERIOD);
        }
        if state.by_key.len() < ENTRIES_MAX {
            state.by_key.insert(key.into(), entry);
        } else {
            Bound::Leases.hit(ENTRIES_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use sluice_core::runtime::clock;

    use super::*;

    #[test]
    fn nodes_that_start_together_have_every_sixth_renewal_forwarded_in_turns() {
        let verified = Verified::default();
        let began = clock::now();
        let caller = verified.caller("kubelet");
        let keys: Vec<_> = (0..6000).map(|it| format!("node-{it}")).collect();
        let forwarded_in = |round: u64| {
            let now = began + Duration::from_secs(10 * round);
            let is_forwarded = |key: &&String| {
                let entry = verified.take(key, caller, now);
                match entry {
                    Some(entry) => verified.put(key, entry, now),
                    None => verified.confirm(key, caller, 1, now),
                }
                entry.is_none()
            };
            keys.iter().filter(is_forwarded).count()
        };
        assert_eq!(forwarded_in(0), 6000);
        for first in [1, 7] {
            let counts: Vec<_> = (first..first + 6).map(forwarded_in).collect();
            assert_eq!(counts.iter().sum::<usize>(), 6000);
            assert!(counts.iter().all(|it| *it < 1500), "{counts:?}");
        }
    }

    #[test]
    fn the_entries_of_removed_nodes_are_dropped() {
        let verified = Verified::default();
        let began = clock::now();
        for (key, now) in [("old", began), ("new", began + PERIOD)] {
            verified.confirm(key, Caller(0), 1, now);
        }
        assert_eq!(verified.state.lock().by_key.len(), 1);
    }
}
