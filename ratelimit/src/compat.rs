//! The names of earlier releases.

use std::time::Duration;

use crate::{Admission, Breaker, BreakerPolicy, Global, Moment, Usage};

pub use crate::breaker::Admission as Pass;
pub use crate::global::Usage as Spent;
pub use crate::inflight::QueueSlot as Place;

impl Breaker {
    /// The former name of [`Breaker::admit_if_closed`].
    #[deprecated(note = "use `admit_if_closed`")]
    #[doc(hidden)]
    #[must_use]
    pub fn pass_if_closed(&self) -> Option<Admission> {
        self.admit_if_closed()
    }

    /// The former name of [`Breaker::open_until_probed`].
    #[deprecated(note = "use `open_until_probed`")]
    #[doc(hidden)]
    pub fn suspend(&self, duration: Duration, now: Moment) {
        self.open_until_probed(duration, now);
    }
}

impl BreakerPolicy {
    /// The former name of [`BreakerPolicy::MANUAL`].
    #[deprecated(note = "use `MANUAL`")]
    pub const BY_HAND: BreakerPolicy = BreakerPolicy::MANUAL;
}

impl Global {
    /// The former name of [`Global::take_usage`].
    #[deprecated(note = "use `take_usage`")]
    pub fn tell(&self, keys_max: usize) -> Vec<Usage> {
        self.take_usage(keys_max)
    }

    /// The former name of [`Global::deduct_peer_usage`].
    #[deprecated(note = "use `deduct_peer_usage`")]
    pub fn hear(&self, usage: &Usage, now: Moment) {
        self.deduct_peer_usage(usage, now);
    }

    /// The former name of [`Global::set_connected_until`].
    #[deprecated(note = "use `set_connected_until`")]
    pub fn keep_in_touch(&self, until: Moment) {
        self.set_connected_until(until);
    }

    /// The former name of [`Global::is_connected`].
    #[deprecated(note = "use `is_connected`")]
    #[must_use]
    pub fn is_in_touch(&self, now: Moment) -> bool {
        self.is_connected(now)
    }
}
