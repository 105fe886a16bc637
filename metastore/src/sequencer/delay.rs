//! Delays a replica's next batch until the clients of the last one have written again.
//!
//! An append to a shared log costs as much as a hundred writes in it. Without a delay, concurrent
//! clients split into groups that take turns, and every batch holds a fraction of them.

use std::time::{Duration, Instant};

/// With fewer concurrent writes, latency matters more than the cost of an append.
const CONCURRENCY_MIN: usize = 32;
/// The longest delay for each expected write, so that light traffic waits little.
const PER_WRITE: Duration = Duration::from_micros(150);

/// The wait between one batch's responses and the start of the next batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delay {
    /// The number of queued writes that ends the wait.
    expected: usize,
    pub(super) deadline: Instant,
}

impl Delay {
    /// The delay after a batch. `concurrency` counts its writes and those queued behind it.
    pub(super) fn after(concurrency: usize, limit: Duration, now: Instant) -> Option<Delay> {
        // The slowest clients are not worth waiting for.
        let expected = concurrency - concurrency / 16;
        let longest = PER_WRITE.saturating_mul(u32::try_from(expected).unwrap_or(u32::MAX));
        (concurrency >= CONCURRENCY_MIN).then(|| Delay {
            expected,
            deadline: now + longest.min(limit),
        })
    }

    /// How many more writes to wait for; zero when the delay is over.
    pub(super) fn missing(self, queued: usize, now: Instant) -> usize {
        if now < self.deadline {
            self.expected.saturating_sub(queued)
        } else {
            0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_millis(30);

    #[test]
    fn few_clients_never_wait() {
        let now = Instant::now();
        assert!(Delay::after(CONCURRENCY_MIN - 1, LIMIT, now).is_none());
        let disabled = Delay::after(320, Duration::ZERO, now).unwrap();
        assert_eq!(disabled.missing(1, now), 0);
    }

    #[test]
    fn the_delay_ends_when_most_clients_are_back_or_at_the_deadline() {
        let now = Instant::now();
        let delay = Delay::after(320, LIMIT, now).unwrap();
        assert_eq!([1, 299, 300].map(|it| delay.missing(it, now)), [299, 1, 0]);
        assert_eq!(delay.missing(1, now + LIMIT), 0);
        let light = Delay::after(32, LIMIT, now).unwrap();
        assert_eq!(light.deadline, now + 30 * PER_WRITE);
    }
}
