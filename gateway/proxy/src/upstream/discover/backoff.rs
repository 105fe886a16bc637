//! Exponential backoff with jitter between failed discovery requests.

use std::time::Duration;

/// The pause after the second failure in a row; each further one is twice as long.
const FIRST: Duration = Duration::from_millis(250);

/// The longest pause, which equals the default polling interval.
const MAX: Duration = Duration::from_secs(5);

/// Counts consecutive failures.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    failures: u32,
}

impl Backoff {
    /// Records a failure and returns the pause. The first has none, since the next endpoint may
    /// work. Half of each later pause is random, so that gateways do not retry together.
    pub(super) fn fail(&mut self, random: u64) -> Duration {
        let failures = self.failures;
        self.failures = failures.saturating_add(1);
        let Some(doublings) = failures.checked_sub(1) else {
            return Duration::ZERO;
        };
        let pause = FIRST.saturating_mul(1 << doublings.min(16)).min(MAX);
        pause / 2 + pause / 2 * u32::try_from(random % 256).unwrap_or(0) / 255
    }

    /// Records a success.
    pub(super) fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_a_limit_and_reset() {
        let mut backoff = Backoff::default();
        let ms = |pause: Duration| pause.as_millis();
        let longest: Vec<u128> = (0..8).map(|_| ms(backoff.fail(255))).collect();
        assert_eq!(longest, [0, 250, 500, 1_000, 2_000, 4_000, 5_000, 5_000]);
        assert_eq!(ms(backoff.fail(0)), 2_500, "half of it is random");
        for _ in 0..100 {
            backoff.fail(1);
        }
        backoff.reset();
        assert_eq!(ms(backoff.fail(255)), 0);
        assert_eq!(ms(backoff.fail(255)), 250);
    }
}
