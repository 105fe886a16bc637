//! Joins the counts in memory with those in files. Every method blocks.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;

use super::collector::{Collector, Readings};
use super::counts::{Counter, Counts, DAY, HOUR, Hours};
use super::files::Files;
use super::page::Report;

/// The longest period of a report: a month.
pub const KEPT_DAYS: u64 = 31;

type Read = Box<dyn Fn() -> (Readings, Duration) + Send + Sync>;

/// All counts of a gateway, over its restarts.
pub struct Archive {
    collector: Collector,
    files: Option<Files>,
    read: Read,
    /// Why the last save failed. Locked throughout each method, so that readings arrive in order
    /// and a report never misses counts that are on their way to a file.
    save_error: Mutex<Option<String>>,
}

impl Archive {
    /// Without a directory, the counts stay in memory. `read` returns the readings and the time
    /// since the Unix epoch.
    #[must_use]
    pub fn new(
        collector: Collector,
        directory: Option<PathBuf>,
        read: impl Fn() -> (Readings, Duration) + Send + Sync + 'static,
    ) -> Self {
        Archive {
            collector,
            files: directory.map(Files),
            read: Box::new(read),
            save_error: Mutex::default(),
        }
    }

    /// Takes the readings. Open watches and memory are as exact as this is frequent.
    pub fn sample(&self) {
        let _ordered = self.save_error.lock();
        self.record();
    }

    fn record(&self) -> Duration {
        let (readings, now) = (self.read)();
        self.collector.record(readings, now);
        now
    }

    /// Moves the counts to the files. Those that cannot be written stay in memory. Returns false
    /// if another process is saving, so that the caller should try again.
    pub fn save(&self) -> bool {
        let mut save_error = self.save_error.lock();
        let now = self.record();
        let oldest = period_start(now, Duration::from_secs(KEPT_DAYS * DAY));
        self.collector.trim(oldest, now);
        let Some(files) = &self.files else {
            return true;
        };
        let saved = match files.lock() {
            Ok(None) => return false,
            Ok(Some(_lock)) => self.write(files).and(files.remove_before(oldest)),
            Err(error) => Err(error),
        };
        let path = files.0.display();
        let error = saved.err().map(|error| {
            format!("cannot save the report's counts in {path}: {error}; a restart would lose them")
        });
        if let Some(error) = error.as_ref().filter(|_| save_error.is_none()) {
            tracing::warn!("{error}");
        }
        *save_error = error;
        true
    }

    fn write(&self, files: &Files) -> io::Result<()> {
        let mut left: Hours = self.collector.take();
        let mut result = Ok(());
        while let Some(day) = left.keys().next_back().map(|hour| hour - hour % DAY) {
            let hours = left.split_off(&day);
            if let Err(error) = files.add(day, &hours) {
                self.collector.put_back(&hours);
                result = Err(error);
            }
        }
        result
    }

    /// The counts of the last `period`, from the start of its first hour. The caller adds the
    /// features and the bin, which are not counts.
    #[must_use]
    pub fn report(&self, period: Duration) -> Report {
        let save_error = self.save_error.lock();
        let now = self.record();
        let start = period_start(now, period);
        let mut sum = Counts::default();
        let mut warnings = match &self.files {
            Some(files) => files.sum(start, &mut sum),
            None => vec!["without `stateDir`, the counts start again at each restart".to_owned()],
        };
        warnings.extend(save_error.clone());
        for counts in self.collector.copy_since(start) {
            sum.merge(&counts);
        }
        let lost = sum.get(Counter::LostEvents);
        if lost > 0 {
            warnings.push(format!(
                "{lost} audit events were dropped, so up to as many requests are not counted"
            ));
        }
        let mut report = Report::of(&sum, now.as_secs());
        report.offload.open_watches = self.collector.open_watches();
        report.warnings = warnings;
        report
    }
}

fn period_start(now: Duration, period: Duration) -> u64 {
    let start = now.saturating_sub(period).as_secs();
    start - start % HOUR
}
