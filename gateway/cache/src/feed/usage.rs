//! How much a feed is needed. That decides whether it is checked, stopped or evicted.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Past reads count half after this long. Informers renew their watches within twice that.
const USES_HALF_LIFE: Duration = Duration::from_secs(300);

/// A watch counts as so many reads, because it spares an apiserver work for minutes.
const USES_PER_WATCH: u32 = 100;

/// A feed is in use for this long after a read.
const IN_USE_FOR: Duration = Duration::from_secs(60);

/// A feed of the policy stops after this long without a request or a watcher. Authorizations are
/// kept as long, so it could no longer serve during an outage either.
const UNREQUESTED_MAX: Duration = Duration::from_secs(600);

/// A feed that the gateway itself reads stops after this long without a view.
const UNVIEWED_MAX: Duration = Duration::from_secs(3600);

/// An automatic feed outlasts its demand by this long, which covers a restart of its readers.
const UNPAID_MAX: Duration = Duration::from_secs(300);

/// A time in seconds since the feed's start, plus one. Zero means never.
#[derive(Default)]
struct Stamp(AtomicU64);

/// Recent reads, each weighted by the age that it had at one time.
struct AgedUses {
    at: Instant,
    uses: f64,
}

pub(crate) struct Usage {
    began: Instant,
    /// Includes reads that were forwarded.
    requested: Stamp,
    read: Stamp,
    viewed: Stamp,
    paid: Stamp,
    /// When it was started because the previous process had it in use.
    remembered: Stamp,
    /// Not yet part of `uses`, so that requests take no lock.
    new_uses: AtomicU64,
    uses: Mutex<AgedUses>,
}

impl Usage {
    pub(crate) fn new(now: Instant) -> Self {
        let usage = Usage {
            began: now,
            requested: Stamp::default(),
            read: Stamp::default(),
            viewed: Stamp::default(),
            paid: Stamp::default(),
            remembered: Stamp::default(),
            new_uses: AtomicU64::new(0),
            uses: Mutex::new(AgedUses { at: now, uses: 0.0 }),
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

    pub(crate) fn forget_requests(&self) {
        self.requested.0.store(0, Relaxed);
    }

    pub(crate) fn note_read(&self, now: Instant) {
        self.note_request(now);
        self.note(&self.read, now);
    }

    pub(crate) fn note_view(&self, now: Instant) {
        self.note(&self.read, now);
        self.note(&self.viewed, now);
    }

    pub(crate) fn note_paying(&self, now: Instant) {
        self.note(&self.paid, now);
    }

    pub(crate) fn forget_paying(&self) {
        self.paid.0.store(0, Relaxed);
    }

    pub(crate) fn note_remembered(&self, now: Instant) {
        self.note(&self.remembered, now);
    }

    /// Counts a read that the feed served, or would have served if it were loaded.
    pub(crate) fn note_use(&self, is_watch: bool) {
        let uses = if is_watch { USES_PER_WATCH } else { 1 };
        self.add_uses(uses.into());
    }

    pub(crate) fn add_uses(&self, uses: u64) {
        self.new_uses.fetch_add(uses, Relaxed);
    }

    /// Ages the count of reads, and returns it. Called about once a second.
    pub(crate) fn update_uses(&self, now: Instant) -> f64 {
        let AgedUses { at, uses } = &mut *self.uses.lock();
        let halvings = now
            .saturating_duration_since(*at)
            .div_duration_f64(USES_HALF_LIFE);
        *uses = *uses / halvings.exp2() + self.new_uses.swap(0, Relaxed) as f64;
        *at = now.max(*at);
        *uses
    }

    /// Recent reads and open watches together.
    pub(crate) fn uses(&self, watchers: u64, now: Instant) -> f64 {
        self.update_uses(now) + watchers as f64 * f64::from(USES_PER_WATCH)
    }

    pub(crate) fn is_in_use(&self, now: Instant) -> bool {
        self.is_within(&self.read, IN_USE_FOR, now)
    }

    pub(crate) fn is_requested(&self, now: Instant) -> bool {
        self.is_within(&self.requested, UNREQUESTED_MAX, now)
    }

    pub(crate) fn has_paid(&self, now: Instant) -> bool {
        self.is_within(&self.paid, UNPAID_MAX, now)
    }

    /// Whether it has paid lately, or its readers may yet return after a restart.
    pub(crate) fn is_in_demand(&self, now: Instant) -> bool {
        self.has_paid(now) || self.is_within(&self.remembered, UNREQUESTED_MAX, now)
    }

    pub(crate) fn is_viewed(&self, now: Instant) -> bool {
        self.is_within(&self.viewed, UNVIEWED_MAX, now)
    }
}

#[cfg(test)]
mod tests {
    use sluice_core::runtime::clock;

    use super::*;

    #[test]
    fn past_reads_fade_and_open_watches_do_not() {
        let began = clock::now();
        let usage = Usage::new(began);
        let at = |it| began + Duration::from_secs(it);
        usage.note_use(true);
        (0..20).for_each(|_| usage.note_use(false));
        let uses = [0, 300, 600].map(|it| usage.uses(1, at(it)).round());
        assert_eq!(uses, [220.0, 160.0, 130.0]);
    }

    #[test]
    fn a_feed_goes_idle_after_a_minute_and_stops_after_ten() {
        let began = clock::now();
        let usage = Usage::new(began);
        let at = |it| began + Duration::from_secs(it);
        let state = |it| (usage.is_in_use(at(it)), usage.is_requested(at(it)));
        assert_eq!(state(59), (true, true));
        assert_eq!(state(60), (false, true));
        assert_eq!(state(600), (false, false));
        usage.note_request(at(600));
        assert_eq!(state(601), (false, true));
        usage.note_view(at(700));
        assert!(usage.is_in_use(at(759)) && !usage.is_in_use(at(760)));
        assert!(usage.is_viewed(at(4000)) && !usage.is_viewed(at(4300)));
    }
}
