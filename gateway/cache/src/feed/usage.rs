//! How much a feed is needed. That decides whether it is checked, stopped or evicted.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A shared proof costs an apiserver about four requests a second, so it pays above this rate.
const CROWD_SIZE: usize = 16;
const CROWD_WINDOW: Duration = Duration::from_secs(5);

/// A feed is in use for this long after a read.
const IN_USE_FOR: Duration = Duration::from_secs(60);

/// A feed of the policy stops after this long without a request or a watcher. Authorizations are
/// kept as long, so it could no longer serve during an outage either.
const UNREQUESTED_MAX: Duration = Duration::from_secs(600);

/// A feed that the gateway itself reads stops after this long without a view.
const UNVIEWED_MAX: Duration = Duration::from_secs(3600);

/// When memory is short, a feed gives way to those with a higher demand.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Demand {
    Idle,
    Read,
    /// It has watchers, or guards depend on it.
    Held,
}

/// A time in seconds since the feed's start, plus one. Zero means never.
#[derive(Default)]
struct Stamp(AtomicU64);

pub(crate) struct Usage {
    began: Instant,
    /// Includes reads that were forwarded.
    requested: Stamp,
    read: Stamp,
    viewed: Stamp,
    /// When the last watches arrived that need proof of freshness, oldest first.
    arrivals: Mutex<VecDeque<Instant>>,
}

impl Usage {
    pub(crate) fn new(now: Instant) -> Self {
        let usage = Usage {
            began: now,
            requested: Stamp::default(),
            read: Stamp::default(),
            viewed: Stamp::default(),
            arrivals: Mutex::default(),
        };
        usage.note_read(now);
        usage
    }

    fn seconds(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.began).as_secs() + 1
    }

    fn note(&self, stamp: &Stamp, now: Instant) {
        let seconds = self.seconds(now);
        // Most reads then leave the cache line shared.
        if stamp.0.load(Relaxed) < seconds {
            stamp.0.fetch_max(seconds, Relaxed);
        }
    }

    fn is_within(&self, stamp: &Stamp, age: Duration, now: Instant) -> bool {
        let at = stamp.0.load(Relaxed);
        at > 0 && self.seconds(now) < at + age.as_secs()
    }

    pub(crate) fn note_request(&self, now: Instant) {
        self.note(&self.requested, now);
    }

    pub(crate) fn note_read(&self, now: Instant) {
        self.note_request(now);
        self.note(&self.read, now);
    }

    pub(crate) fn note_view(&self, now: Instant) {
        self.note(&self.read, now);
        self.note(&self.viewed, now);
    }

    /// Counts a watch that needs proof of freshness. Returns whether enough others share that.
    pub(crate) fn join_crowd(&self, now: Instant) -> bool {
        let mut arrivals = self.arrivals.lock();
        let oldest = (arrivals.len() == CROWD_SIZE).then(|| arrivals.pop_front());
        arrivals.push_back(now);
        oldest.flatten().is_some_and(|it| now < it + CROWD_WINDOW)
    }

    pub(crate) fn is_in_use(&self, now: Instant) -> bool {
        self.is_within(&self.read, IN_USE_FOR, now)
    }

    pub(crate) fn is_requested(&self, now: Instant) -> bool {
        self.is_within(&self.requested, UNREQUESTED_MAX, now)
    }

    pub(crate) fn is_viewed(&self, now: Instant) -> bool {
        self.is_within(&self.viewed, UNVIEWED_MAX, now)
    }

    pub(crate) fn last_read(&self) -> Instant {
        self.began + Duration::from_secs(self.read.0.load(Relaxed))
    }

    pub(crate) fn demand(&self, has_watchers: bool, now: Instant) -> Demand {
        if has_watchers || self.is_viewed(now) {
            Demand::Held
        } else if self.is_in_use(now) {
            Demand::Read
        } else {
            Demand::Idle
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crowd_lasts_while_watches_keep_arriving() {
        let began = Instant::now();
        let usage = Usage::new(began);
        let joined = |second| {
            let now = began + Duration::from_secs(second);
            (0..20).filter(|_| usage.join_crowd(now)).count()
        };
        assert_eq!([0, 4, 8, 13].map(joined), [4, 20, 20, 4]);
    }

    #[test]
    fn a_feed_goes_idle_after_a_minute_and_stops_after_ten() {
        let began = Instant::now();
        let (usage, at) = (Usage::new(began), |it| began + Duration::from_secs(it));
        let state = |it| (usage.demand(false, at(it)), usage.is_requested(at(it)));
        assert_eq!(state(59), (Demand::Read, true));
        assert_eq!(state(60), (Demand::Idle, true));
        assert_eq!(state(600), (Demand::Idle, false));
        assert_eq!(usage.demand(true, at(600)), Demand::Held);
        usage.note_request(at(600));
        assert_eq!(state(601), (Demand::Idle, true));
        usage.note_view(at(700));
        assert_eq!(state(4000), (Demand::Held, false));
        assert!(usage.is_in_use(at(759)) && !usage.is_in_use(at(760)));
        assert_eq!(state(4300), (Demand::Idle, false));
    }
}
