//! Totals, and the per-second counts from which current rates are computed.

use std::ops::AddAssign;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The seconds over which a current rate is averaged.
pub(super) const WINDOW: u64 = 5;

/// What requests add up to.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Counts {
    pub(super) requests: u64,
    pub(super) cost: u64,
    /// As `cost`, but at least 1 for each request.
    pub(super) load: u64,
    pub(super) bytes: u64,
    #[serde(default)]
    pub(super) stored: u64,
    pub(super) errors: u64,
    pub(super) rejected: u64,
    pub(super) would_reject: u64,
    #[serde(default)]
    pub(super) delay_seconds: f64,
    #[serde(default)]
    pub(super) would_delay_seconds: f64,
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Counts) {
        self.requests += other.requests;
        // A log can claim any size.
        self.cost = self.cost.saturating_add(other.cost);
        self.load = self.load.saturating_add(other.load);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.stored = self.stored.saturating_add(other.stored);
        self.errors += other.errors;
        self.rejected += other.rejected;
        self.would_reject += other.would_reject;
        self.delay_seconds += other.delay_seconds;
        self.would_delay_seconds += other.would_delay_seconds;
    }
}

/// The counts of a short time, or rates. Small, because every client has several.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Step {
    pub(super) requests: f32,
    pub(super) cost: f32,
    pub(super) load: f32,
    pub(super) bytes: f32,
    pub(super) stored: f32,
    pub(super) errors: f32,
    pub(super) rejected: f32,
}

impl Step {
    pub(super) fn per(self, seconds: f32) -> Step {
        Step {
            requests: self.requests / seconds,
            cost: self.cost / seconds,
            load: self.load / seconds,
            bytes: self.bytes / seconds,
            stored: self.stored / seconds,
            errors: self.errors / seconds,
            rejected: self.rejected / seconds,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.load == 0.0 && self.errors == 0.0
    }
}

impl From<Counts> for Step {
    fn from(counts: Counts) -> Self {
        Step {
            requests: counts.requests as f32,
            cost: counts.cost as f32,
            load: counts.load as f32,
            bytes: counts.bytes as f32,
            stored: counts.stored as f32,
            errors: counts.errors as f32,
            rejected: counts.rejected as f32,
        }
    }
}

impl AddAssign for Step {
    fn add_assign(&mut self, other: Step) {
        self.requests += other.requests;
        self.cost += other.cost;
        self.load += other.load;
        self.bytes += other.bytes;
        self.stored += other.stored;
        self.errors += other.errors;
        self.rejected += other.rejected;
    }
}

/// Totals, and a ring of the last seconds.
#[derive(Clone, Debug, Default)]
pub(super) struct Meter {
    pub(super) totals: Counts,
    pub(super) open_watches: u64,
    /// The window and the second before it, which baselines learn from.
    ring: [Step; Meter::SLOTS],
    newest: u64,
}

impl Meter {
    const SLOTS: usize = 6;

    fn index(second: u64) -> usize {
        usize::try_from(second % Meter::SLOTS as u64).unwrap_or(0)
    }

    pub(super) fn add(&mut self, second: u64, totals: Counts, step: Step) {
        self.totals += totals;
        if second != self.newest {
            // All of the ring is stale after a long pause, or if the clock was set back.
            let stale = second.wrapping_sub(self.newest).min(Meter::SLOTS as u64);
            for back in 0..stale {
                if let Some(slot) = self.ring.get_mut(Meter::index(second.saturating_sub(back))) {
                    *slot = Step::default();
                }
            }
            self.newest = second;
        }
        if let Some(slot) = self.ring.get_mut(Meter::index(second)) {
            *slot += step;
        }
    }

    pub(super) fn at(&self, second: u64) -> Step {
        let is_kept = self.newest.wrapping_sub(second) < Meter::SLOTS as u64;
        let slot = self.ring.get(Meter::index(second)).filter(|_| is_kept);
        slot.copied().unwrap_or_default()
    }

    /// The seconds of the window that ends with `last`, newest first.
    pub(super) fn window(&self, last: u64) -> impl Iterator<Item = Step> {
        (0..WINDOW).filter_map(move |back| Some(self.at(last.checked_sub(back)?)))
    }

    pub(super) fn sum(&self, last: u64) -> Step {
        let mut sum = Step::default();
        if !self.is_idle(last) {
            self.window(last).for_each(|step| sum += step);
        }
        sum
    }

    /// The rates over the window that ends within the current second.
    pub(super) fn rates(&self, now: Duration) -> Step {
        let seconds = (WINDOW - 1) as f32 + now.subsec_millis() as f32 / 1000.0;
        self.sum(now.as_secs()).per(seconds)
    }

    /// Whether everything has left the window that ends with `last`.
    pub(super) fn is_idle(&self, last: u64) -> bool {
        last.abs_diff(self.newest) >= WINDOW
    }
}

/// Three decimals, which also hides the noise of widening an `f32`.
pub(super) fn rounded(value: impl Into<f64>) -> f64 {
    (value.into() * 1000.0).round() / 1000.0
}
