//! Pauses between retries, which grow while the errors last.

use std::time::Duration;

const FIRST: Duration = Duration::from_millis(50);
/// Also the longest that a replica takes to notice that the engine is back.
const LONGEST: Duration = Duration::from_secs(1);

/// One series of retries.
#[derive(Default)]
pub(crate) struct Backoff {
    last: Duration,
}

impl Backoff {
    /// Pauses before the next retry.
    pub(crate) async fn wait(&mut self) {
        let [random, ..] = uuid::Uuid::new_v4().into_bytes();
        tokio::time::sleep(self.next(random)).await;
    }

    /// Up to a quarter is taken off, so that replicas do not retry in step.
    fn next(&mut self, random: u8) -> Duration {
        self.last = (self.last * 2).clamp(FIRST, LONGEST);
        self.last - self.last * u32::from(random) / 1024
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_a_second() {
        let mut backoff = Backoff::default();
        let pauses = [0, 0, 0, 0, 0, 0, 0, 255].map(|it| backoff.next(it).as_millis());
        assert_eq!(pauses, [50, 100, 200, 400, 800, 1000, 1000, 750]);
    }
}
