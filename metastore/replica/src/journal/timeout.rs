//! A timeout that adapts to the engine, so that a dead endpoint is left quickly and a slow one works.

use std::time::Duration;

/// A timeout grows to this multiple of its least value, but at least to `CEILING_MIN`.
const GROWTH_MAX: u32 = 8;
/// Longer than clients wait for a write.
const CEILING_MIN: Duration = Duration::from_secs(10);
/// The timeout stays this many times above the duration of the last request.
const HEADROOM: u32 = 3;

#[derive(Clone, Copy)]
pub(super) struct Timeout {
    least: Duration,
    current: Duration,
}

impl Timeout {
    pub(super) fn new(least: Duration) -> Self {
        Timeout {
            least,
            current: least,
        }
    }

    pub(super) fn get(self) -> Duration {
        self.current
    }

    pub(super) fn expired(&mut self) {
        self.set(self.current.saturating_mul(2));
    }

    pub(super) fn succeeded(&mut self, took: Duration) {
        self.set((took * HEADROOM).max(self.current / 2));
    }

    fn set(&mut self, timeout: Duration) {
        let ceiling = self.least.saturating_mul(GROWTH_MAX).max(CEILING_MIN);
        self.current = timeout.clamp(self.least, ceiling);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_stays_long_while_requests_are_slow_and_shrinks_afterwards() {
        let mut timeout = Timeout::new(Duration::from_secs(1));
        let seen = [0, 1200, 1200, 0, 0, 5, 5, 5, 5].map(|took| {
            match took {
                0 => timeout.expired(),
                took => timeout.succeeded(Duration::from_millis(took)),
            }
            timeout.get().as_millis()
        });
        assert_eq!(
            seen,
            [2000, 3600, 3600, 7200, 10000, 5000, 2500, 1250, 1000]
        );
    }
}
