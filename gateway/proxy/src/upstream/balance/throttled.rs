//! The callers to which an endpoint has returned 429, and until when they avoid it.
//!
//! A 429 from kube-apiserver concerns one caller's share, so it affects neither the endpoint's
//! health nor other callers. The table is lock-free and of fixed size. A caller that loses its slot
//! merely gets one more 429.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Slots per endpoint: enough for the callers that are throttled at one time.
const CALLERS_MAX: usize = 256;

/// The cap on `Retry-After`; an apiserver sends one second or a little more.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The bits of a slot that hold the time in milliseconds: 34 years.
const TIME_BITS: u32 = 40;

/// The throttled callers of one endpoint.
#[derive(Debug)]
pub(in crate::upstream) struct ThrottledCallers {
    base: Instant,
    /// The latest expiry of any slot.
    last: AtomicU64,
    /// The upper bits of a caller's hash, and the expiry.
    slots: Box<[AtomicU64]>,
}

impl ThrottledCallers {
    pub(in crate::upstream) fn new(now: Instant) -> Self {
        ThrottledCallers {
            base: now,
            last: AtomicU64::new(0),
            slots: (0..CALLERS_MAX).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// Records a 429.
    pub(in crate::upstream) fn insert(&self, caller: u64, wait: Duration, now: Instant) {
        let until = self.millis(now + wait.min(WAIT_MAX));
        self.last.fetch_max(until, Ordering::Relaxed);
        if let Some(slot) = self.slot(caller) {
            slot.store(tag(caller) | until, Ordering::Relaxed);
        }
    }

    /// Whether any caller is throttled. Usually none is, which saves hashing the name.
    pub(in crate::upstream) fn has_any(&self, now: Instant) -> bool {
        let last = self.last.load(Ordering::Relaxed);
        last != 0 && self.millis(now) < last
    }

    pub(in crate::upstream) fn contains(&self, caller: u64, now: Instant) -> bool {
        let Some(slot) = self.slot(caller) else {
            return false;
        };
        let entry = slot.load(Ordering::Relaxed);
        let until = entry & ((1 << TIME_BITS) - 1);
        entry != 0 && entry & !((1 << TIME_BITS) - 1) == tag(caller) && self.millis(now) < until
    }

    fn millis(&self, now: Instant) -> u64 {
        let since = now.saturating_duration_since(self.base).as_millis();
        u64::try_from(since).unwrap_or(0) & ((1 << TIME_BITS) - 1)
    }

    fn slot(&self, caller: u64) -> Option<&AtomicU64> {
        let index = caller % (CALLERS_MAX as u64);
        self.slots.get(usize::try_from(index).ok()?)
    }
}

fn tag(caller: u64) -> u64 {
    caller >> TIME_BITS << TIME_BITS
}

#[cfg(test)]
mod tests {
    use sluice_core::runtime::clock;

    use super::*;

    #[test]
    fn one_caller_stays_away_for_its_time_and_no_other() {
        let now = clock::now();
        let throttled = ThrottledCallers::new(now);
        let alice = 5 << 40 | 1;
        let bob = 6 << 40 | 1;
        assert!(!throttled.has_any(now) && !throttled.contains(alice, now));
        throttled.insert(alice, Duration::from_secs(2), now);
        assert!(throttled.has_any(now) && throttled.contains(alice, now));
        assert!(!throttled.contains(bob, now));
        let later = now + Duration::from_secs(2);
        assert!(!throttled.has_any(later) && !throttled.contains(alice, later));
        throttled.insert(alice, Duration::from_secs(9_999), now);
        assert!(!throttled.contains(alice, now + WAIT_MAX));
    }
}
