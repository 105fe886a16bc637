//! Reads audit logs, of kube-apiservers or of Sluice, as a stream of requests.
//!
//! Several files are merged by time, so rotated files and the logs of several apiservers can be given
//! in any order. A request with several stages counts once. Memory does not grow with the log.

mod document;
mod entry;
mod gke;
mod input;
mod ordered;

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use serde::Serialize;

use self::document::Logged;
use self::entry::Tracker;
use self::input::Input;

pub use entry::Entry;
pub use ordered::{Ordered, Request};

#[cfg(test)]
mod tests;

/// Progress is reported after this many documents.
const PROGRESS_EVERY: u64 = 4096;

/// Enough to tell that a log has several clusters, and which.
const CLUSTERS_MAX: usize = 8;

/// A file that cannot be read at all.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {}: {source}", path.display())]
pub struct LogError {
    path: PathBuf,
    source: std::io::Error,
}

impl LogError {
    fn at(path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.to_owned();
        |source| LogError { path, source }
    }
}

/// A line that is not an audit event.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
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
#[non_exhaustive]
pub struct LogSummary {
    /// Audit events of all stages.
    pub events: u64,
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
    /// The clusters that events of Sluice name.
    pub clusters: BTreeSet<String>,
}

/// Files to be read as one log.
pub struct LogFiles {
    inputs: Vec<Input>,
    bytes_read: Rc<Cell<u64>>,
}

impl LogFiles {
    /// Takes files, directories of them, and `-` for standard input.
    ///
    /// # Errors
    /// When one does not exist.
    pub fn open(paths: &[PathBuf]) -> Result<Self, LogError> {
        let bytes_read = Rc::default();
        let inputs = input::find(paths, &bytes_read)?;
        Ok(LogFiles { inputs, bytes_read })
    }

    /// The size of all files, unless one is a pipe.
    #[must_use]
    pub fn size(&self) -> Option<u64> {
        self.inputs.iter().map(|it| it.size).sum()
    }

    /// Passes every request to `visit`, and now and then the bytes read to `progress`.
    ///
    /// # Errors
    /// When a file cannot be opened. Bad lines are only counted.
    pub fn read(
        mut self,
        progress: &dyn Fn(u64),
        visit: &mut dyn FnMut(&Entry<'_>),
    ) -> Result<LogSummary, LogError> {
        let mut reader = Reader {
            summary: LogSummary::default(),
            tracker: Tracker::default(),
            documents: 0,
            progress: &|| progress(self.bytes_read.get()),
            visit,
        };
        // Files by the second of their next event. One is open only between its first and its last.
        let mut queue = BinaryHeap::new();
        let is_single = self.inputs.len() == 1;
        for (number, input) in self.inputs.iter_mut().enumerate() {
            let first = if is_single { 0 } else { first_second(input)? };
            queue.push(Reverse((first, number)));
        }
        self.bytes_read.set(0);
        while let Some(Reverse((_, number))) = queue.pop() {
            let until = queue
                .peek()
                .map_or(u64::MAX, |Reverse((second, _))| *second);
            if let Some(input) = self.inputs.get_mut(number)
                && let Some(next) = reader.read_until(input, until)?
            {
                queue.push(Reverse((next, number)));
            }
        }
        progress(self.bytes_read.get());
        Ok(reader.summary)
    }
}

/// When a file begins. A pipe cannot be read twice, so it takes the first turn.
fn first_second(input: &mut Input) -> Result<u64, LogError> {
    let mut first = None;
    if input.size.is_some() {
        while first.is_none() && input.advance()? {
            document::scan(&input.text(), &mut |event| {
                first = first.or(event.ok().map(|it| it.at.as_secs()));
            });
        }
        input.rewind();
    }
    Ok(first.unwrap_or(0))
}

struct Reader<'a, 'v> {
    summary: LogSummary,
    tracker: Tracker,
    documents: u64,
    progress: &'a dyn Fn(),
    visit: &'v mut dyn FnMut(&Entry<'_>),
}

impl Reader<'_, '_> {
    /// Reads up to the first document after the second `until`, and returns that one's second.
    fn read_until(&mut self, input: &mut Input, until: u64) -> Result<Option<u64>, LogError> {
        while input.advance()? {
            let (mut later, mut error, mut is_first) = (None, None, true);
            document::scan(&input.text(), &mut |event| match event {
                _ if later.is_some() => {}
                Ok(event) if std::mem::take(&mut is_first) && event.at.as_secs() > until => {
                    later = Some(event.at.as_secs());
                }
                event => {
                    if let Err(why) = event.and_then(|it| self.take(it)) {
                        error.get_or_insert(why);
                    }
                }
            });
            if later.is_some() {
                input.hold();
                return Ok(later);
            }
            if let Some(error) = input.take_size_error().or(error) {
                self.summary.bad_lines += 1;
                self.summary
                    .first_bad_line
                    .get_or_insert_with(|| input.bad_line(error));
            }
            self.documents += 1;
            if self.documents.is_multiple_of(PROGRESS_EVERY) {
                (self.progress)();
            }
        }
        let broken = input.take_read_error().map(|error| input.bad_line(error));
        self.summary.incomplete_files.extend(broken);
        Ok(None)
    }

    fn take(&mut self, event: &Logged<'_>) -> Result<(), String> {
        let summary = &mut self.summary;
        summary.events += 1;
        self.tracker.track(event, |entry| {
            let (received, at) = (event.received.as_secs(), event.at.as_secs());
            summary.requests += u64::from(entry.sample.phase != crate::profile::Phase::End);
            summary.from = Some(summary.from.map_or(received, |it| it.min(received)));
            summary.to = summary.to.max(Some(at));
            if let Some(cluster) = event.annotations.cluster.as_deref()
                && summary.clusters.len() < CLUSTERS_MAX
                && !summary.clusters.contains(cluster)
            {
                summary.clusters.insert(cluster.to_owned());
            }
            (self.visit)(entry);
        })
    }
}
