//! The apiservers' time, so that replicas agree on periods whatever their own clocks show.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

/// What to add to the local clock, in milliseconds.
#[derive(Default)]
pub(super) struct Skew(AtomicI64);

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

impl Skew {
    pub(super) fn correct(&self, local: Duration) -> Duration {
        let now = millis(local).saturating_add(self.0.load(Ordering::Relaxed));
        Duration::from_millis(now.try_into().unwrap_or(0))
    }

    /// Takes the `Date` of a response that arrived at `local`, `took` after its request.
    pub(super) fn observe(&self, date: Duration, took: Duration, local: Duration) {
        // A date has whole seconds, so it only gives a range. A clock within it needs no correction.
        let least = millis(date) - millis(local);
        let most = least.saturating_add(1000).saturating_add(millis(took));
        let skew = if (least..=most).contains(&0) {
            0
        } else {
            self.0.load(Ordering::Relaxed).clamp(least, most)
        };
        self.0.store(skew, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderValue, header::DATE};

    use super::*;

    #[test]
    fn a_wrong_clock_is_corrected_to_within_a_second_and_a_right_one_is_kept() {
        let header = HeaderValue::from_static("Mon, 05 Jan 2026 00:00:00 GMT");
        let date = super::super::lease::date(&HeaderMap::from_iter([(DATE, header)])).unwrap();
        assert_eq!(date.as_secs(), 1_767_571_200);
        let right = date + Duration::from_millis(400);
        let day = Duration::from_hours(24);
        let skew = Skew::default();
        for local in [right + day, right - day, Duration::ZERO] {
            skew.observe(date, Duration::from_millis(5), local);
            assert!(skew.correct(local).abs_diff(right) < Duration::from_secs(1));
        }
        skew.observe(date, Duration::from_millis(5), right);
        assert_eq!(skew.correct(right), right);
    }
}
