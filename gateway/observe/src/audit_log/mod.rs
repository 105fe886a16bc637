//! Reads audit logs, of kube-apiservers or of Sluice, as a stream of requests.
//!
//! `input` unpacks files, `text` splits them, and `document` finds the events. All events are then
//! sorted by time, so the result depends neither on their order nor on how files divide or repeat
//! them. A request with several stages counts once. Memory does not grow with the log.
//!
//! [`search`] reads only a running gateway's own files, whose order it knows.

mod document;
mod entry;
mod gke;
mod input;
mod ordered;
mod record;
pub mod search;
mod skip;
mod sort;
mod table;
mod text;
mod window;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use serde::Serialize;

use self::entry::Tracker;
use self::input::{Input, Member};
use self::record::{Encoder, Record};
use self::skip::Skip;
use self::sort::Sorter;

pub use entry::Entry;
pub use ordered::{Ordered, Request};

#[cfg(test)]
mod tests;

/// About 300,000 events. A larger log is sorted in a temporary file.
const SORT_MEMORY: usize = 64 << 20;

/// Enough to tell that a log has several clusters, and which.
const CLUSTERS_MAX: usize = 8;

/// A file that cannot be read at all, or a failure of the temporary file.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct LogError(Failure);

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error(
        "cannot sort the log in {}: {source}; set TMPDIR to a directory with free space",
        std::env::temp_dir().display()
    )]
    Sort { source: io::Error },
}

impl LogError {
    fn at(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        |source| LogError(Failure::Read { path, source })
    }

    fn sort(source: io::Error) -> Self {
        LogError(Failure::Sort { source })
    }
}

/// A line that is not an audit event.
#[derive(Clone, Debug, Serialize)]
pub struct BadLine {
    /// Its file.
    pub file: String,
    /// Its number, from 1.
    pub line: u64,
    /// What is wrong with it.
    pub error: String,
}

/// What a log contained.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LogSummary {
    /// Distinct audit events of all stages.
    pub events: u64,
    /// Further copies of those. Not serialized, so that copies do not change a report.
    #[serde(skip)]
    pub duplicates: u64,
    /// Requests with a user.
    pub requests: u64,
    /// When the earliest one was received, in seconds since the Unix epoch.
    pub from: Option<u64>,
    /// When the latest event was logged.
    pub to: Option<u64>,
    /// Lines that were skipped, in whole or in part.
    pub bad_lines: u64,
    /// The first of those.
    pub first_bad_line: Option<BadLine>,
    /// Files that broke off, such as a truncated gzip file.
    pub incomplete_files: Vec<BadLine>,
    /// Files in a format that is not supported. The error says how to convert each.
    pub skipped_files: Vec<BadLine>,
    /// The clusters that events of Sluice name.
    pub clusters: BTreeSet<String>,
}

impl LogSummary {
    fn add_bad_line(&mut self, file: &str, line: u64, why: &Skip) {
        self.bad_lines += 1;
        self.first_bad_line
            .get_or_insert_with(|| BadLine::new(file, line, why));
    }

    fn add_request(&mut self, record: &Record, entry: &Entry<'_>) {
        let received = entry.received.as_secs();
        let at = entry.sample.at.as_secs();
        self.requests += u64::from(entry.sample.phase != crate::profile::Phase::End);
        self.from = Some(self.from.map_or(received, |it| it.min(received)));
        self.to = self.to.max(Some(at));
        if !record.cluster.is_empty()
            && self.clusters.len() < CLUSTERS_MAX
            && !self.clusters.contains(&record.cluster)
        {
            self.clusters.insert(record.cluster.clone());
        }
    }
}

impl BadLine {
    fn new(file: &str, line: u64, error: &dyn std::error::Error) -> Self {
        BadLine {
            file: file.to_owned(),
            line,
            error: error.to_string(),
        }
    }
}

/// Files to be read as one log.
pub struct LogFiles {
    inputs: Vec<Input>,
    sort_memory: usize,
}

impl LogFiles {
    /// Takes files, directories of them, and `-` for standard input.
    ///
    /// # Errors
    /// When one does not exist.
    pub fn open(paths: &[PathBuf]) -> Result<Self, LogError> {
        Ok(LogFiles {
            inputs: input::find(paths)?,
            sort_memory: SORT_MEMORY,
        })
    }

    /// The size of all files, unless one is a pipe.
    #[must_use]
    pub fn size(&self) -> Option<u64> {
        self.inputs.iter().map(|it| it.size).sum()
    }

    /// Reads all files, passing the bytes read so far to `progress`, and then passes every request
    /// to `visit`, oldest first.
    ///
    /// # Errors
    /// When a file cannot be opened, or the temporary file cannot be written. Bad lines and files
    /// in other formats are only reported in the summary.
    pub fn read(
        self,
        progress: &dyn Fn(u64),
        visit: &mut dyn FnMut(&Entry<'_>),
    ) -> Result<LogSummary, LogError> {
        let bytes_read = Cell::new(0);
        let has_failed = Cell::new(false);
        let mut collector = Collector {
            summary: LogSummary::default(),
            files: Vec::new(),
            encoder: Encoder::default(),
            sorter: Sorter::new(self.sort_memory),
            failure: None,
            has_failed: &has_failed,
        };
        let on_read = |length: usize| {
            bytes_read.set(bytes_read.get() + length as u64);
            progress(bytes_read.get());
            !has_failed.get()
        };
        for input in &self.inputs {
            input.unpack(&on_read, &mut |name, member| collector.read(name, member))?;
            if let Some(error) = collector.failure.take() {
                return Err(LogError::sort(error));
            }
        }
        collector.replay(visit).map_err(LogError::sort)
    }
}

/// Gathers the events of all files.
struct Collector<'a> {
    summary: LogSummary,
    /// Records name their file by its index here.
    files: Vec<String>,
    encoder: Encoder,
    sorter: Sorter,
    failure: Option<io::Error>,
    /// Stops the reading of a large file once the sorter has failed.
    has_failed: &'a Cell<bool>,
}

impl Collector<'_> {
    fn read(&mut self, name: &str, member: Member<'_>) {
        let reader = match member {
            Member::Text(reader) => reader,
            Member::Unsupported(why) => {
                return self.summary.skipped_files.push(BadLine::new(name, 1, &why));
            }
            Member::Broken(why) => {
                let broken = BadLine::new(name, 1, &why);
                return self.summary.incomplete_files.push(broken);
            }
        };
        let file = self.files.len() as u64;
        let mut last_bad_line = 0;
        self.files.push(name.to_owned());
        let result = text::read(reader, &mut |line, event| match event {
            Ok(event) if self.failure.is_none() => {
                let record = self.encoder.encode(event, file, line);
                self.failure = self.sorter.push(record).err();
                self.has_failed.set(self.failure.is_some());
            }
            Err(why) if line != last_bad_line => {
                last_bad_line = line;
                self.summary.add_bad_line(name, line, &why);
            }
            _ => {}
        });
        if let Err((line, why)) = result {
            let broken = BadLine::new(name, line, &why);
            self.summary.incomplete_files.push(broken);
        }
    }

    fn replay(self, visit: &mut dyn FnMut(&Entry<'_>)) -> io::Result<LogSummary> {
        let mut summary = self.summary;
        let mut tracker = Tracker::default();
        let mut record = Record::default();
        let mut previous = None;
        self.sorter.finish(&mut |bytes| {
            let key = record.load(bytes)?;
            if key.is_copy_of(previous.replace(key)) {
                summary.duplicates += 1;
                return Ok(());
            }
            summary.events += 1;
            let tracked = tracker.track(key, &record, |entry| {
                summary.add_request(&record, entry);
                visit(entry);
            });
            if let Err(why) = tracked {
                let file = usize::try_from(record.file).ok();
                let file = file.and_then(|it| self.files.get(it));
                summary.add_bad_line(file.map_or("", String::as_str), record.line, &why);
            }
            Ok(())
        })?;
        Ok(summary)
    }
}
