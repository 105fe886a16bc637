//! Counts recent requests and failures in two fixed windows.

use std::time::Duration;

use super::policy::FailureRatio;
use crate::moment::{Moment, nanos};

/// The counts of one window.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    requests: u64,
    failures: u64,
}

/// The current and the previous window.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Window {
    /// The index of the current window, counted from [`Moment::ZERO`].
    number: u64,
    current: Tally,
    previous: Tally,
}

impl Window {
    /// Records an outcome, and returns whether the failure ratio now trips the breaker.
    pub(super) fn count(&mut self, rule: &FailureRatio, is_failure: bool, now: Moment) -> bool {
        self.rotate(rule.window, now);
        self.current.requests += 1;
        self.current.failures += u64::from(is_failure);
        let requests = self.current.requests + self.previous.requests;
        let failures = self.current.failures + self.previous.failures;
        is_failure
            && requests >= u64::from(rule.requests_min.get())
            && failures * 100 >= requests * u64::from(rule.percent.get())
    }

    fn rotate(&mut self, length: Duration, now: Moment) {
        let number = now.as_nanos() / nanos(length).max(1);
        if number <= self.number {
            return; // The same window, or a caller that read the clock slightly earlier.
        }
        self.previous = if number == self.number + 1 {
            self.current
        } else {
            Tally::default()
        };
        self.current = Tally::default();
        self.number = number;
    }
}
