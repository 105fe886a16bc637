//! How much strangers may have written down: lines of the log, bytes of the audit.
//!
//! The log is written by the threads that serve, and both have only so much disk: a flood of refusals
//! must neither stall the one nor rotate history out of the other. Metrics count every request still.

use std::num::NonZeroU64;
use std::sync::LazyLock;

use sluice_ratelimit::{Debt, Epoch};

use crate::runtime::clock;

/// Seconds' worth that are granted at once.
const BURST_SECONDS: u64 = 120;

/// Of warnings about single requests and connections.
static WARNINGS: LazyLock<Ration> = LazyLock::new(|| Ration::per_second(10));

/// So many units a second.
pub struct Ration {
    epoch: Epoch,
    debt: Debt,
    rate: NonZeroU64,
}

impl Ration {
    /// Allows `units` per second.
    pub fn per_second(units: u64) -> Self {
        Ration {
            epoch: Epoch::new(clock::now()),
            debt: Debt::default(),
            rate: NonZeroU64::new(units).unwrap_or(NonZeroU64::MIN),
        }
    }

    /// Takes so many, unless none are left.
    pub fn take(&self, units: u64) -> bool {
        let (now, burst) = (
            self.epoch.moment(clock::now()),
            self.rate.get() * BURST_SECONDS,
        );
        let is_left = self.debt.check(self.rate, burst, now).is_ok();
        if is_left {
            self.debt.charge(units, self.rate, burst, now);
        }
        is_left
    }
}

/// Whether one more warning may be written that any client can cause.
pub fn may_warn() -> bool {
    WARNINGS.take(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_gets_the_burst_and_then_the_rate() {
        let (began, ration) = (clock::now(), Ration::per_second(10));
        let taken: u64 = (0..100_000).map(|_| u64::from(ration.take(1))).sum();
        let since = 10 * (began.elapsed().as_secs() + 1);
        assert!((1_200..=1_201 + since).contains(&taken), "{taken}");
    }
}
