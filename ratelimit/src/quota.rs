//! A rate with a burst.
//!
//! `Quota::new(10, 1 s, 20)` admits ten requests per second on average, and twenty at once after a
//! pause of two seconds. With a burst of one, it spaces them 100 ms apart. The interval between
//! tokens is stored in whole nanoseconds, and [`Quota::new`] rejects rates for which that rounding
//! could exceed 1 %.

use std::num::NonZeroU32;
use std::time::Duration;

use crate::moment::nanos;

/// The shortest interval between tokens. Below it, rounding could cost more than 1 %.
const INTERVAL_MIN: Duration = Duration::from_nanos(100);

/// The longest time for an empty bucket to fill. More is probably a mistaken unit, and the limit
/// keeps sums of nanoseconds from overflowing.
const FILL_MAX: Duration = Duration::from_secs(31 * 24 * 60 * 60);

/// Why a quota is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuotaError {
    /// More than ten million a second.
    #[error("rate is above 10 million a second: give a smaller one, or no limit")]
    TooFast,
    /// Filling the burst would take more than 31 days.
    #[error("burst takes more than 31 days to fill: give a higher rate or a smaller burst")]
    TooSlow,
}

/// A rate and a burst.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    /// Invariant: [`INTERVAL_MIN`] and longer, and times the burst at most [`FILL_MAX`].
    gcra: governor::Quota,
}

impl Quota {
    /// `count` per `period` on average, and at most `burst` at once.
    ///
    /// # Errors
    /// [`QuotaError`] if the rate is out of range.
    pub fn new(count: NonZeroU32, period: Duration, burst: NonZeroU32) -> Result<Self, QuotaError> {
        Quota::every(period / count.get(), burst)
    }

    /// One per `interval` on average, and at most `burst` at once.
    ///
    /// # Errors
    /// As for [`Quota::new`].
    pub fn every(interval: Duration, burst: NonZeroU32) -> Result<Self, QuotaError> {
        if interval < INTERVAL_MIN {
            return Err(QuotaError::TooFast);
        }
        if interval
            .checked_mul(burst.get())
            .is_none_or(|fill| fill > FILL_MAX)
        {
            return Err(QuotaError::TooSlow);
        }
        let gcra = governor::Quota::with_period(interval).ok_or(QuotaError::TooFast)?;
        Ok(Quota {
            gcra: gcra.allow_burst(burst),
        })
    }

    /// `count` per second on average, and at most `burst` at once.
    ///
    /// # Errors
    /// As for [`Quota::new`].
    pub fn per_second(count: NonZeroU32, burst: NonZeroU32) -> Result<Self, QuotaError> {
        Quota::new(count, Duration::from_secs(1), burst)
    }

    /// The time that one token takes to refill.
    #[must_use]
    pub fn interval(&self) -> Duration {
        self.gcra.replenish_interval()
    }

    /// How many may pass at once after a pause.
    #[must_use]
    pub fn burst(&self) -> NonZeroU32 {
        self.gcra.burst_size()
    }

    /// One of `shares` equal shares, with a burst of at least one. Returns the whole quota if the
    /// share would take too long to fill.
    pub(crate) fn share(&self, shares: NonZeroU32) -> Quota {
        let burst = NonZeroU32::new(self.burst().get() / shares).unwrap_or(NonZeroU32::MIN);
        Quota::every(self.interval().saturating_mul(shares.get()), burst).unwrap_or(*self)
    }

    /// Nanoseconds between two admissions.
    pub(crate) fn interval_nanos(&self) -> u64 {
        nanos(self.interval())
    }

    /// Nanoseconds for an empty bucket to fill. The constructor ensures that this does not
    /// overflow.
    pub(crate) fn fill_nanos(&self) -> u64 {
        self.interval_nanos() * u64::from(self.burst().get())
    }

    pub(crate) fn gcra(self) -> governor::Quota {
        self.gcra
    }
}
