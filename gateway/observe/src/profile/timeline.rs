//! The last five minutes in fine steps, and the hours before them.

use std::collections::VecDeque;

use super::counts::{Meter, Step, WINDOW, rounded};
use super::history::History;
use super::report::{Point, Series};

/// Short enough to show a breaker's ramp.
pub(super) const STEP_SECONDS: u64 = 2;
const STEPS: u64 = 150;

/// Values of the last steps, by step number. Steps without one take no memory.
#[derive(Default)]
pub(super) struct Steps<T>(VecDeque<(u64, T)>);

impl<T: Copy + Default> Steps<T> {
    pub(super) fn update(&mut self, second: u64, change: impl FnOnce(&mut T)) {
        let number = second / STEP_SECONDS;
        if self.0.back().is_none_or(|(last, _)| *last != number) {
            // Steps are only in the future after the clock was set back.
            while self.0.pop_back_if(|(step, _)| *step >= number).is_some() {}
            while self
                .0
                .pop_front_if(|(step, _)| *step + STEPS < number)
                .is_some()
            {}
            self.0.push_back((number, T::default()));
        }
        if let Some((_, value)) = self.0.back_mut() {
            change(value);
        }
    }

    pub(super) fn get(&self, second: u64) -> T {
        let found = self
            .0
            .binary_search_by_key(&(second / STEP_SECONDS), |(step, _)| *step);
        found
            .ok()
            .and_then(|at| self.0.get(at))
            .map(|(_, value)| *value)
            .unwrap_or_default()
    }
}

#[derive(Default)]
pub(super) struct Timeline {
    steps: Steps<Step>,
    pub(super) history: History,
}

impl Timeline {
    /// Takes a finished second from the meter.
    pub(super) fn close_second(&mut self, meter: &Meter, second: u64) {
        let step = meter.at(second);
        if !step.is_empty() {
            self.steps.update(second, |sum| *sum += step);
            self.history
                .add(second, step, meter.sum(second).load / WINDOW as f32);
        }
    }

    /// The steps that ended before the second `now`.
    pub(super) fn series(&self, now: u64) -> Series {
        let end = now / STEP_SECONDS;
        let point = |number: u64| {
            let time = number * STEP_SECONDS;
            let rates = self.steps.get(time).per(STEP_SECONDS as f32);
            Point {
                time,
                rate_per_second: rounded(rates.requests),
                cost_per_second: rounded(rates.cost),
                rejected_per_second: rounded(rates.rejected),
                errors_per_second: rounded(rates.errors),
                latency_seconds: None,
            }
        };
        Series {
            step_seconds: STEP_SECONDS,
            points: (end.saturating_sub(STEPS)..end).map(point).collect(),
        }
    }
}
