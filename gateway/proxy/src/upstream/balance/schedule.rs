//! Per-endpoint balancing state: weighted turns, slow start and latency.
//!
//! Turns follow start-time fair queueing. Each request advances its endpoint's virtual time by the
//! inverse of its share, and at equal load the lower virtual time wins. It lags at most [`LAG_MAX`]
//! behind the newest turn, so that an endpoint is not flooded after an absence. The current time is
//! an argument.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The share of a healthy endpoint with the largest weight.
pub(in crate::upstream) const SHARE_FULL: u32 = 1 << 16;

/// A turn's length at a share of one.
const TURN: u64 = 1 << 32;

/// The most turns, at full share, that an endpoint makes up for. This evens out the traffic in the
/// long run without flooding an endpoint that was away.
const LAG_MAX: u64 = 256 * (TURN / SHARE_FULL as u64);

/// A lag of this many turns at full share counts as one request less in flight. A steady load from
/// few clients never ties, because each response triggers the next request. Without this, the
/// hundreds of turns missed in a 100 ms pause would never be made up.
const LAG_NOTED: u64 = 16 * (TURN / SHARE_FULL as u64);

/// The percentage of its share at which slow start begins.
const RAMP_FLOOR: u64 = 10;

/// Older latency measurements are ignored.
const LATENCY_AGE_MAX: Duration = Duration::from_secs(10);

/// Latency below this is noise, however fast another endpoint is.
const LATENCY_NOISE_US: u64 = 5_000;

/// One sample counts as at most this multiple of the average, so that a single pause of a busy
/// machine does not make an endpoint slow.
const SAMPLE_FACTOR: u64 = 4;

/// The latency ratio from which an endpoint's share is reduced, and the largest reduction.
const SLOW_FROM: u64 = 3;
const SLOW_MAX: u64 = 16;

/// The balancing state of one endpoint.
#[derive(Debug)]
pub(in crate::upstream) struct Schedule {
    base: Instant,
    virtual_time: AtomicU64,
    /// When it last returned, in milliseconds since `base` plus one; zero for never.
    returned: AtomicU64,
    /// The smoothed time to response headers, in microseconds, and when it was measured.
    latency: AtomicU64,
    measured: AtomicU64,
}

impl Schedule {
    pub(in crate::upstream) fn new(now: Instant) -> Self {
        Schedule {
            base: now,
            virtual_time: AtomicU64::new(0),
            returned: AtomicU64::new(0),
            latency: AtomicU64::new(0),
            measured: AtomicU64::new(0),
        }
    }

    fn millis(&self, now: Instant) -> u64 {
        let since = now.saturating_duration_since(self.base).as_millis();
        u64::try_from(since).unwrap_or(u64::MAX - 1) + 1
    }

    /// Its virtual time, at most [`LAG_MAX`] behind `newest`.
    pub(in crate::upstream) fn virtual_time(&self, newest: &AtomicU64) -> u64 {
        let least = newest.load(Ordering::Relaxed).saturating_sub(LAG_MAX);
        self.virtual_time.load(Ordering::Relaxed).max(least)
    }

    /// Takes a turn at `share` of [`SHARE_FULL`].
    pub(in crate::upstream) fn take_turn(&self, share: u32, newest: &AtomicU64) {
        let start = self.virtual_time(newest);
        let turn = TURN / u64::from(share.max(1));
        // Two atomic updates instead of one store keep the turns that other threads take meanwhile.
        self.virtual_time.fetch_max(start, Ordering::Relaxed);
        self.virtual_time.fetch_add(turn, Ordering::Relaxed);
        if newest.load(Ordering::Relaxed) < start {
            newest.fetch_max(start, Ordering::Relaxed);
        }
    }

    /// Starts slow start, and forgets the latency.
    pub(in crate::upstream) fn mark_returned(&self, now: Instant) {
        self.returned.store(self.millis(now), Ordering::Relaxed);
        self.measured.store(0, Ordering::Relaxed);
    }

    /// Whether it returned less than `span` ago.
    pub(in crate::upstream) fn returned_within(&self, span: Duration, now: Instant) -> bool {
        let returned = self.returned.load(Ordering::Relaxed);
        returned != 0 && u128::from(self.millis(now).saturating_sub(returned)) < span.as_millis()
    }

    /// The part of `share` that it gets during a slow start of length `span`.
    pub(in crate::upstream) fn ramp(&self, share: u32, span: Duration, now: Instant) -> u32 {
        let returned = self.returned.load(Ordering::Relaxed);
        let span = u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        if returned == 0 || span == 0 {
            return share;
        }
        let since = self.millis(now).saturating_sub(returned);
        if since >= span {
            return share;
        }
        let percent = (since.saturating_mul(100) / span).max(RAMP_FLOOR);
        let part = u64::from(share) * percent / 100;
        u32::try_from(part).unwrap_or(share).max(1)
    }

    /// Records the time that a response's headers took.
    pub(in crate::upstream) fn measure(&self, took: Duration, now: Instant) {
        let took = u64::try_from(took.as_micros()).unwrap_or(u64::MAX).max(1);
        let before = self.latency(now).unwrap_or(took);
        // Concurrent updates can lose a sample, which is harmless.
        let took = took.min(before * SAMPLE_FACTOR + LATENCY_NOISE_US);
        // This is a moving average in which the new sample weighs an eighth.
        let smoothed = before - before / 8 + took / 8;
        self.latency.store(smoothed.max(1), Ordering::Relaxed);
        self.measured.store(self.millis(now), Ordering::Relaxed);
    }

    /// Its smoothed latency in microseconds, if recently measured.
    pub(in crate::upstream) fn latency(&self, now: Instant) -> Option<u64> {
        let measured = self.measured.load(Ordering::Relaxed);
        let age = u128::from(self.millis(now).saturating_sub(measured));
        let is_known = measured != 0 && age < LATENCY_AGE_MAX.as_millis();
        is_known.then(|| self.latency.load(Ordering::Relaxed))
    }
}

/// Whether the virtual time `mine` lags noticeably behind `others`.
pub(in crate::upstream) fn is_behind(mine: u64, others: u64) -> bool {
    others.saturating_sub(mine) > LAG_NOTED
}

/// The divisor of an endpoint's share for its latency relative to another's.
pub(in crate::upstream) fn slowness(mine: Option<u64>, others: Option<u64>) -> u32 {
    let (Some(mine), Some(others)) = (mine, others) else {
        return 1;
    };
    let ratio = mine / (others + LATENCY_NOISE_US).max(1);
    match ratio {
        ratio if ratio < SLOW_FROM => 1,
        ratio => u32::try_from(ratio.min(SLOW_MAX)).unwrap_or(1),
    }
}

#[cfg(test)]
mod tests {
    use sluice_core::runtime::clock;

    use super::*;

    #[test]
    fn turns_follow_shares_and_lag_is_forgotten() {
        let now = clock::now();
        let a = Schedule::new(now);
        let b = Schedule::new(now);
        let newest = AtomicU64::new(0);
        let mut taken = [0; 2];
        let take = |count: usize, taken: &mut [usize; 2]| {
            for _ in 0..count {
                if a.virtual_time(&newest) <= b.virtual_time(&newest) {
                    a.take_turn(SHARE_FULL, &newest);
                    taken[0] += 1;
                } else {
                    b.take_turn(SHARE_FULL / 4, &newest);
                    taken[1] += 1;
                }
            }
        };
        take(1_000, &mut taken);
        assert_eq!(taken, [800, 200]);
        for _ in 0..1_000 {
            a.take_turn(SHARE_FULL, &newest); // b is away
        }
        let mut after = [0; 2];
        take(1_000, &mut after);
        assert!((200..=260).contains(&after[1]), "{after:?}");
    }

    #[test]
    fn share_grows_from_a_tenth_to_all_of_it() {
        let start = clock::now();
        let schedule = Schedule::new(start);
        let span = Duration::from_secs(10);
        let share = |now| schedule.ramp(1_000, span, now);
        assert_eq!(share(start), 1_000, "never away");
        schedule.mark_returned(start);
        let seconds = |n| start + Duration::from_secs(n);
        assert_eq!(
            [0, 3, 9, 10].map(|n| share(seconds(n))),
            [100, 300, 900, 1_000]
        );
        assert_eq!(schedule.ramp(1_000, Duration::ZERO, start), 1_000);
        assert!(schedule.returned_within(span, seconds(9)));
        assert!(!schedule.returned_within(span, seconds(10)));
    }

    #[test]
    fn only_marked_and_fresh_slowness_counts() {
        let ms = |n: u64| Some(n * 1_000);
        assert_eq!(slowness(ms(5), ms(1)), 1, "noise");
        assert_eq!(slowness(ms(65), ms(8)), 5);
        assert_eq!(slowness(ms(30), ms(8)), 1, "not marked");
        assert_eq!(slowness(ms(9_000), ms(8)), 16);
        assert_eq!(slowness(ms(9_000), None), 1);
        let now = clock::now();
        let schedule = Schedule::new(now);
        schedule.measure(Duration::from_millis(8), now);
        schedule.measure(Duration::from_millis(16), now);
        assert_eq!(schedule.latency(now), Some(9_000));
        assert_eq!(schedule.latency(now + LATENCY_AGE_MAX), None);
    }
}
