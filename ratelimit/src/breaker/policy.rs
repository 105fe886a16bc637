//! When a breaker trips, and how it recovers. Every combination of values is valid.

use std::num::NonZeroU32;
use std::time::Duration;

/// A percentage from 0 to 100.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Percent(u8);

impl Percent {
    /// Zero percent.
    pub const NONE: Percent = Percent(0);
    /// One hundred percent.
    pub const ALL: Percent = Percent(100);

    /// Returns `None` above 100.
    #[must_use]
    pub const fn new(percent: u8) -> Option<Self> {
        if percent <= 100 {
            Some(Percent(percent))
        } else {
            None
        }
    }

    /// The number, 0 to 100.
    #[must_use]
    pub const fn get(self) -> u8 {
        self.0
    }

    /// The value in hundredths of a percent.
    pub(super) const fn basis_points(self) -> u64 {
        self.0 as u64 * 100
    }
}

/// How a breaker closes: the admitted share of requests grows linearly to 100 %.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ramp {
    /// The share at the start.
    pub from: Percent,
    /// The length of the ramp. Zero closes the breaker at once.
    pub over: Duration,
}

/// A condition that trips a breaker by the share of failed requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailureRatio {
    /// The share of failures that trips the breaker.
    pub percent: Percent,
    /// The ratio is ignored below this number of requests.
    pub requests_min: NonZeroU32,
    /// The length of a window. The current and the previous window are counted together.
    pub window: Duration,
}

/// When a breaker trips automatically, and how it recovers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BreakerPolicy {
    /// Trips after this many consecutive failures, if set.
    pub consecutive: Option<NonZeroU32>,
    /// Trips by the share of failures, if set.
    pub ratio: Option<FailureRatio>,
    /// How long the breaker stays open after an automatic trip.
    pub open_for: Duration,
    /// How many probes must succeed while it is half-open.
    pub probes: NonZeroU32,
    /// The ramp after successful probes, or after a manual trip expires.
    pub ramp: Ramp,
}

impl BreakerPolicy {
    /// Never trips automatically, and closes at once when a manual trip expires.
    pub const MANUAL: BreakerPolicy = BreakerPolicy {
        consecutive: None,
        ratio: None,
        open_for: Duration::ZERO,
        probes: NonZeroU32::MIN,
        ramp: Ramp {
            from: Percent::ALL,
            over: Duration::ZERO,
        },
    };
}
