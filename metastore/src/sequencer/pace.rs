//! Limits the share of the sequencer's time that housekeeping takes from writes.
//!
//! Each short step is followed by a pause of a multiple of its duration. Work that has run for long
//! is falling behind, and gets a larger share, enough to outpace the fastest writes.

use std::time::{Duration, Instant};

/// The pause as a multiple of the step's duration, which gives 4 % of a core.
const REST: u32 = 24;
/// The multiple for work that is behind, which gives 20 % of a core.
const REST_BEHIND: u32 = 4;
/// The longest pause. A step that would earn more was waiting for a CPU, not working.
const REST_MAX: Duration = Duration::from_millis(20);
/// Work that has run for this long counts as behind.
const BEHIND_AFTER: Duration = Duration::from_secs(30);

/// Schedules one kind of work. The caller supplies the time.
#[derive(Debug)]
pub(super) struct Pace {
    /// When the current work started.
    since: Option<Instant>,
    /// When the pause ends.
    at: Instant,
}

impl Pace {
    pub(super) fn new(now: Instant) -> Self {
        Pace {
            since: None,
            at: now,
        }
    }

    /// The remaining pause.
    pub(super) fn pause_left(&self, now: Instant) -> Duration {
        self.at.saturating_duration_since(now)
    }

    /// Starts the pause after a step. Urgent work is treated as behind.
    pub(super) fn rest(&mut self, begun: Instant, ended: Instant, is_pressing: bool) {
        let since = *self.since.get_or_insert(begun);
        let is_behind = is_pressing || ended.saturating_duration_since(since) >= BEHIND_AFTER;
        let times = if is_behind { REST_BEHIND } else { REST };
        let rest = ended.saturating_duration_since(begun) * times;
        self.at = ended + rest.min(REST_MAX);
    }

    /// There is nothing left to do.
    pub(super) fn end(&mut self) {
        self.since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The share of one second, from `start` on, that is spent in steps of 100 us.
    fn share(pace: &mut Pace, start: Instant, is_pressing: bool) -> f64 {
        let turn = Duration::from_micros(100);
        let mut now = start;
        let mut worked = Duration::ZERO;
        while now < start + Duration::from_secs(1) {
            now += pace.pause_left(now);
            pace.rest(now, now + turn, is_pressing);
            now += turn;
            worked += turn;
        }
        worked.as_secs_f64()
    }

    #[test]
    fn work_gets_a_larger_share_once_it_is_behind() {
        let start = Instant::now();
        let mut pace = Pace::new(start);
        let about = |share: f64, expected: f64| (share / expected - 1.0).abs() < 0.02;
        assert!(about(share(&mut pace, start, false), 0.04));
        assert!(about(share(&mut pace, start + BEHIND_AFTER, false), 0.2));
        let late = start + BEHIND_AFTER + Duration::from_secs(2);
        pace.rest(late, late + Duration::from_secs(1), true);
        assert_eq!(pace.pause_left(late + Duration::from_secs(1)), REST_MAX);
        pace.end();
        assert!(about(
            share(&mut pace, start + 2 * BEHIND_AFTER, false),
            0.04
        ));
        assert!(about(
            share(
                &mut pace,
                start + 2 * BEHIND_AFTER + Duration::from_secs(2),
                true
            ),
            0.2
        ));
    }
}
