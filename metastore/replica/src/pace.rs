//! Paces the upload of a checkpoint, and the trim after it.
//!
//! Both share the engine's write-ahead log and disk with the appends, which stall behind an unbroken
//! series of large commits. But space is freed only at the end, so the pauses stop when the log has
//! grown too much.

use std::time::Duration;

/// The pause as a multiple of the last commit's duration, so a busy engine gets longer pauses.
const PAUSE_FACTOR: u32 = 2;
/// A fast commit still leaves pages for the engine to write later. With steps of 256 KiB, this keeps
/// those below 50 MiB per second.
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// A commit that would earn a longer pause was waiting for the engine, not keeping it busy.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The pauses of one upload or trim. The caller measures times and sizes.
pub(crate) struct Pace {
    /// The unused quota when it began.
    free_at_start: u64,
}

impl Pace {
    pub(crate) fn new(free_bytes: u64) -> Self {
        Pace {
            free_at_start: free_bytes,
        }
    }

    /// The pause after a step whose commit `took` this long. `done` counts the bytes of all steps so far,
    /// and `free_bytes` is the unused quota now.
    pub(crate) fn pause(&self, took: Duration, done: u64, free_bytes: u64) -> Duration {
        let appended = self.free_at_start.saturating_sub(free_bytes);
        // The work must outpace the log, and leave quota for the appends until it ends.
        let appended_max = (done / 2).min(self.free_at_start / 4);
        if appended == 0 || appended > appended_max {
            return Duration::ZERO;
        }
        took.saturating_mul(PAUSE_FACTOR)
            .clamp(PAUSE_MIN, PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uploads 1,000 pieces of 1,000 bytes at 1 ms each, while `rate` bytes per millisecond are
    /// appended. Returns the milliseconds of all pauses, and the bytes appended.
    fn upload(free: u64, rate: u64) -> (u64, u64) {
        let pace = Pace::new(free);
        let mut paused = 0;
        for piece in 1..=1000 {
            let left = free.saturating_sub((piece + paused) * rate);
            let pause = pace.pause(Duration::from_millis(1), piece * 1000, left);
            paused += u64::try_from(pause.as_millis()).unwrap();
        }
        (paused, (1000 + paused) * rate)
    }

    #[test]
    fn upload_leaves_at_least_two_thirds_of_the_time_to_appends() {
        assert_eq!(upload(1 << 30, 10).0, 5000);
        let pause = Pace::new(100).pause(Duration::from_millis(10), 100, 99);
        assert_eq!(pause, Duration::from_millis(20));
    }

    #[test]
    fn upload_does_not_pause_for_an_idle_or_full_store() {
        assert_eq!(upload(1 << 30, 0).0, 0);
        assert_eq!(upload(0, 10).0, 0);
    }

    #[test]
    fn pauses_let_the_log_neither_outgrow_the_upload_nor_fill_the_quota() {
        let (paused, appended) = upload(1 << 30, 300);
        assert!(paused > 0 && appended < 510_000, "{paused} {appended}");
        let (paused, appended) = upload(20_000, 10);
        assert!(paused > 0 && appended < 20_000, "{paused} {appended}");
    }

    #[test]
    fn pause_after_a_stalled_commit_is_limited() {
        let pause = Pace::new(100).pause(Duration::from_secs(10), 100, 99);
        assert_eq!(pause, PAUSE_MAX);
    }
}
