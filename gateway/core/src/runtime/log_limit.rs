//! Rate limits for the log lines and audit bytes that unauthenticated clients can cause.
//!
//! The log's queue and disk space are limited, so a flood of rejections must neither displace other
//! lines nor rotate out audit history. Metrics still count every request.

use std::num::NonZeroU64;
use std::sync::LazyLock;

use sluice_ratelimit::{Debt, Epoch};

use crate::runtime::clock;

/// The burst size, in seconds of the rate.
const BURST_SECONDS: u64 = 120;

/// The limit on warnings about individual requests and connections.
static WARNINGS: LazyLock<LogRateLimit> = LazyLock::new(|| LogRateLimit::per_second(10));

/// A rate limit on log output.
pub struct LogRateLimit {
    epoch: Epoch,
    debt: Debt,
    rate: NonZeroU64,
}

impl LogRateLimit {
    /// Allows `units` per second.
    pub fn per_second(units: u64) -> Self {
        LogRateLimit {
            epoch: Epoch::new(clock::now()),
            debt: Debt::default(),
            rate: NonZeroU64::new(units).unwrap_or(NonZeroU64::MIN),
        }
    }

    /// Takes `units` and returns `true`, unless the limit is exhausted.
    pub fn take(&self, units: u64) -> bool {
        let now = self.epoch.moment(clock::now());
        let burst = self.rate.get() * BURST_SECONDS;
        let is_left = self.debt.check(self.rate, burst, now).is_ok();
        if is_left {
            self.debt.charge(units, self.rate, burst, now);
        }
        is_left
    }
}

/// Whether a warning that any client can trigger may be logged now.
pub fn may_warn() -> bool {
    WARNINGS.take(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_gets_the_burst_and_then_the_rate() {
        let began = clock::now();
        let limit = LogRateLimit::per_second(10);
        let taken: u64 = (0..100_000).map(|_| u64::from(limit.take(1))).sum();
        let since = 10 * (clock::since(began).as_secs() + 1);
        assert!((1_200..=1_201 + since).contains(&taken), "{taken}");
    }
}
