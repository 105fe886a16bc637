//! Monotonic time as a `u64`: nanoseconds since the process's epoch, enough for 584 years.
//!
//! Buckets store these values in atomics and keep them across reloads, so a process must use a
//! single [`Epoch`].

use std::ops::Add;
use std::time::{Duration, Instant};

/// The origin of a process's [`Moment`]s. Create it once and copy it.
#[derive(Clone, Copy, Debug)]
pub struct Epoch(Instant);

impl Epoch {
    /// Counts from `start`; earlier instants read as the start.
    #[must_use]
    pub fn new(start: Instant) -> Self {
        Epoch(start)
    }

    /// The moment of an instant.
    #[must_use]
    pub fn moment(self, at: Instant) -> Moment {
        Moment::ZERO + at.saturating_duration_since(self.0)
    }

    /// Converts a moment to an instant, or `None` if the platform cannot represent it.
    #[must_use]
    pub fn instant(self, at: Moment) -> Option<Instant> {
        self.0.checked_add(Duration::from_nanos(at.0))
    }
}

/// Nanoseconds since the process's epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment(u64);

impl Moment {
    /// The epoch itself.
    pub const ZERO: Moment = Moment(0);

    /// The moment `nanos` after the epoch.
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Self {
        Moment(nanos)
    }

    /// Nanoseconds since the epoch.
    #[must_use]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// The time since `earlier`, or zero if that is later.
    #[must_use]
    pub fn since(self, earlier: Moment) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Moment {
    type Output = Moment;

    /// Saturates at `u64::MAX` nanoseconds.
    fn add(self, span: Duration) -> Moment {
        Moment(self.0.saturating_add(nanos(span)))
    }
}

/// A span in nanoseconds, saturating.
pub(crate) fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}
