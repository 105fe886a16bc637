//! The adaptive concurrency limit of one endpoint, in seats.
//!
//! A response is slow if it took much longer than the same kind of request usually does. Once a
//! second, the limit falls if many were slow, and rises if few were and it was reached.

use std::time::{Duration, Instant};

use foldhash::HashMap;

/// One large list at a time, and small requests still have room beside it.
pub(super) const LIMIT_MIN: u64 = 50;

/// Two large lists: safe for the smallest apiserver.
pub(super) const LIMIT_INITIAL: u64 = 200;

/// A hundred large lists, which is beyond the cores of any apiserver.
const LIMIT_MAX: u64 = 10_000;

const WINDOW: Duration = Duration::from_secs(1);

/// After this long without a decrease, the limit grows quickly again.
const CALM: Duration = Duration::from_secs(60);

/// Kinds of request with a baseline. Only successful requests count, so these are real resources.
const BASELINES_MAX: usize = 4096;

/// Scheduling and disk noise that is no sign of overload.
const NOISE: Duration = Duration::from_millis(10);

/// One successful response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    /// Identifies requests that should take equally long per unit.
    pub(super) kind: u64,
    pub(super) took: Duration,
    /// Its cost; 1 unless it is a large list.
    pub(super) units: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Count {
    all: u64,
    slow: u64,
}

impl Count {
    fn slow_percent(self) -> u64 {
        (100 * self.slow).checked_div(self.all).unwrap_or(0)
    }
}

#[derive(Debug)]
pub(super) struct AdaptiveLimit {
    seats: u64,
    /// Usual seconds per unit, by kind.
    baselines: HashMap<u64, f64>,
    small: Count,
    lists: Count,
    /// The most seats in use during this window.
    peak: u64,
    window_start: Instant,
    decreased_at: Option<Instant>,
    slow_percent: u64,
}

impl AdaptiveLimit {
    pub(super) fn new(now: Instant) -> Self {
        AdaptiveLimit {
            seats: LIMIT_INITIAL,
            baselines: HashMap::default(),
            small: Count::default(),
            lists: Count::default(),
            peak: 0,
            window_start: now,
            decreased_at: None,
            slow_percent: 0,
        }
    }

    pub(super) fn seats(&self) -> u64 {
        self.seats
    }

    /// The share of slow responses in the last window.
    pub(super) fn slow_percent(&self) -> u64 {
        self.slow_percent
    }

    pub(super) fn note_use(&mut self, in_use: u64) {
        self.peak = self.peak.max(in_use);
    }

    pub(super) fn record(&mut self, sample: Sample) {
        let units = sample.units as f64;
        let took = sample.took.as_secs_f64();
        // A baseline that rose under load would let the limit drift up through a long overload.
        let may_rise = 2 * self.peak < self.seats || self.seats == LIMIT_MIN;
        let Some(baseline) = self.baselines.get_mut(&sample.kind) else {
            if self.baselines.len() < BASELINES_MAX {
                self.baselines.insert(sample.kind, took / units);
            }
            return;
        };
        let (count, tolerance) = if sample.units > 1 {
            (&mut self.lists, 1.5)
        } else {
            (&mut self.small, 2.0)
        };
        let slow_from = tolerance * *baseline * units + NOISE.as_secs_f64();
        count.all += 1;
        count.slow += u64::from(took > slow_from);
        // Capped, so that one outlier barely moves it.
        let change = took.min(slow_from) / units - *baseline;
        if change < 0.0 {
            *baseline += change / 10.0;
        } else if may_rise {
            *baseline += change / 50.0;
        }
    }

    /// Ends the window if it is over.
    pub(super) fn adjust(&mut self, in_use: u64, now: Instant) {
        if now.saturating_duration_since(self.window_start) < WINDOW {
            return;
        }
        let (small, lists) = (self.small, self.lists);
        let is_slow = (small.slow > 1 && small.slow_percent() > 20) || lists.slow_percent() > 50;
        let is_fast = small.slow_percent() <= 5 && lists.slow == 0;
        let is_calm = self
            .decreased_at
            .is_none_or(|at| now.saturating_duration_since(at) > CALM);
        let seats = self.seats;
        let next = if is_slow && 2 * self.peak >= seats {
            self.decreased_at = Some(now);
            seats * 3 / 4
        } else if self.peak >= seats {
            match (is_fast, is_calm && small.all + lists.all > 0) {
                (true, true) => seats + seats / 4,
                (true, false) => seats + (seats / 20).max(5),
                (false, _) => seats,
            }
        } else if seats < LIMIT_INITIAL {
            (seats + seats / 4).min(LIMIT_INITIAL)
        } else {
            // An unused high limit would let the next storm in at once.
            (seats - seats / 100).max((2 * self.peak).clamp(LIMIT_INITIAL, seats))
        };
        self.seats = next.clamp(LIMIT_MIN, LIMIT_MAX);
        self.slow_percent = small.slow_percent().max(lists.slow_percent());
        (self.small, self.lists) = Default::default();
        (self.peak, self.window_start) = (in_use, now);
    }
}
