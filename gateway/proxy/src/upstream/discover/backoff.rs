//! How long to leave the cluster alone after a question that came to nothing. Pure.

use std::time::Duration;

/// The pause after the second failure in a row; each further one is twice as long.
const FIRST: Duration = Duration::from_millis(250);

/// The longest: as often as the slice was asked for before it was watched.
const MAX: Duration = Duration::from_secs(5);

/// Failures in a row.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    failures: u32,
}

impl Backoff {
    /// One more: how long to wait now. The first time not at all, since the next endpoint may well
    /// answer; afterwards half of the time by chance, so that gateways do not come in step.
    pub(super) fn fail(&mut self, random: u64) -> Duration {
        let failures = self.failures;
        self.failures = failures.saturating_add(1);
        let Some(doublings) = failures.checked_sub(1) else {
            return Duration::ZERO;
        };
        let pause = FIRST.saturating_mul(1 << doublings.min(16)).min(MAX);
        pause / 2 + pause / 2 * u32::try_from(random % 256).unwrap_or(0) / 255
    }

    /// It has come to something.
    pub(super) fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_a_bound_and_begin_anew() {
        let mut backoff = Backoff::default();
        let ms = |pause: Duration| pause.as_millis();
        let longest: Vec<u128> = (0..8).map(|_| ms(backoff.fail(255))).collect();
        assert_eq!(longest, [0, 250, 500, 1_000, 2_000, 4_000, 5_000, 5_000]);
        assert_eq!(ms(backoff.fail(0)), 2_500, "half of it is by chance");
        for _ in 0..100 {
            backoff.fail(1);
        }
        backoff.reset();
        assert_eq!(ms(backoff.fail(255)), 0);
        assert_eq!(ms(backoff.fail(255)), 250);
    }
}
