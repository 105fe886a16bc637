//! Progress of a long command, on standard error: a bar on a terminal, otherwise a line every few
//! seconds.

use std::time::{Duration, Instant};

use indicatif::{HumanBytes, ProgressBar, ProgressDrawTarget, ProgressStyle};
use parking_lot::Mutex;
use sluice_core::runtime::clock;
use sluice_migrate::Report;

use crate::output::note;

/// The interval between progress lines when there is no terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
const WITH_TOTAL: &str = "{prefix}: [{bar:30}] {percent} %, {pos} of {len} {msg}, {eta} left";
const WITHOUT_TOTAL: &str = "{prefix}: {pos} {msg}, {elapsed}";

/// Prints to standard error.
#[derive(Default)]
pub struct Progress {
    phase: Mutex<Option<Phase>>,
}

struct Phase {
    bar: ProgressBar,
    unit: &'static str,
    bytes: u64,
    logged: Instant,
}

impl Progress {
    /// For work that learns its total only once it runs: the first call begins the phase.
    pub fn step(&self, phase: &str, unit: &'static str, done: u64, total: u64) {
        if self.phase.lock().is_none() {
            self.begin(phase, unit, Some(total));
        }
        if let Some(phase) = self.phase.lock().as_ref().filter(|_| total > 0) {
            phase.bar.set_length(total);
        }
        self.at(done, 0);
    }

    /// Hides the bar while `print` writes to the terminal.
    pub(crate) fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        match self.phase.lock().as_ref() {
            Some(phase) => phase.bar.suspend(print),
            None => print(),
        }
    }
}

impl Report for Progress {
    fn say(&self, text: &str) {
        self.suspend(|| note(text));
    }

    fn begin(&self, phase: &str, unit: &'static str, total: Option<u64>) {
        let target = ProgressDrawTarget::stderr();
        *self.phase.lock() = Some(Phase::new(phase, unit, total, target));
    }

    fn at(&self, done: u64, bytes: u64) {
        let mut phase = self.phase.lock();
        let Some(phase) = phase.as_mut() else {
            return;
        };
        phase.advance(done, bytes);
        // indicatif draws nothing into a file or a pipe.
        if phase.bar.is_hidden() && clock::since(phase.logged) >= LOG_INTERVAL {
            phase.logged = clock::now();
            note(phase.summary());
        }
    }

    fn end(&self) {
        if let Some(phase) = self.phase.lock().take() {
            let summary = phase.summary();
            phase.bar.finish_and_clear();
            note(summary);
        }
    }
}

impl Phase {
    fn new(name: &str, unit: &'static str, total: Option<u64>, target: ProgressDrawTarget) -> Self {
        let total = total.filter(|total| *total > 0);
        let template = total.map_or(WITHOUT_TOTAL, |_| WITH_TOTAL);
        let style = ProgressStyle::with_template(template).expect("both templates are valid");
        let bar = ProgressBar::with_draw_target(total, target)
            .with_style(style.progress_chars("# "))
            .with_prefix(name.to_owned())
            .with_message(unit);
        Phase {
            bar,
            unit,
            bytes: 0,
            logged: clock::now(),
        }
    }

    fn advance(&mut self, done: u64, bytes: u64) {
        // This is called for every key; format the size only when it has grown by a MiB.
        let has_grown = bytes >> 20 != self.bytes >> 20;
        self.bytes = bytes;
        if has_grown {
            self.bar.set_message(self.amount());
        }
        self.bar.set_position(done);
    }

    /// The unit, and the bytes transferred if there are any.
    fn amount(&self) -> String {
        match self.bytes {
            0 => self.unit.to_owned(),
            bytes => format!("{}, {}", self.unit, HumanBytes(bytes)),
        }
    }

    /// One line without a bar, for logs and for the end of a phase.
    fn summary(&self) -> String {
        let done = self.bar.position();
        let count = match self.bar.length() {
            Some(total) => format!("{} %, {done} of {total}", done.min(total) * 100 / total),
            None => done.to_string(),
        };
        let line = format!("{}: {count} {}", self.bar.prefix(), self.amount());
        match self.bar.elapsed().as_secs() {
            0 => line,
            seconds => format!("{line}, {seconds} s"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_summary_reports_the_count_and_the_size() {
        for (total, done, expected) in [
            (Some(10), 5, "reading: 50 %, 5 of 10 keys, 3.00 MiB"),
            (Some(10), 12, "reading: 100 %, 12 of 10 keys, 3.00 MiB"),
            (Some(0), 0, "reading: 0 keys, 3.00 MiB"),
            (None, 7, "reading: 7 keys, 3.00 MiB"),
        ] {
            let mut phase = Phase::new("reading", "keys", total, ProgressDrawTarget::hidden());
            phase.advance(done, 3 << 20);
            let summary = phase.summary();
            assert!(summary.starts_with(expected), "{summary}");
            assert_eq!(phase.bar.message(), "keys, 3.00 MiB");
        }
    }
}
