//! The names of earlier releases.

use crate::{BreakerPolicy, Global, Moment, Usage};

pub use crate::global::Usage as Spent;
pub use crate::inflight::QueueSlot as Place;

impl BreakerPolicy {
    /// The former name of [`BreakerPolicy::MANUAL`].
    #[deprecated(note = "use `MANUAL`")]
    pub const BY_HAND: BreakerPolicy = BreakerPolicy::MANUAL;
}

impl Global {
    /// The former name of [`Global::take_usage`].
    #[deprecated(note = "use `take_usage`")]
    pub fn tell(&self, most: usize) -> Vec<Usage> {
        self.take_usage(most)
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
