//! The reasons why a search may miss requests.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sluice_core::text::{plural, timestamp};

use super::Period;

/// Why requests of a period may be missing. Times are since the Unix epoch.
#[derive(Debug, thiserror::Error)]
pub enum Gap {
    /// The files have no event.
    #[error("the audit log is empty")]
    Empty,
    /// The period begins before the log does.
    #[error("the audit log reaches back only to {}", timestamp(.0.as_secs()))]
    Before(Duration),
    /// An earlier process has written a part of the period.
    #[error(
        "the gateway started at {}, and does not know which events were lost or left out before",
        timestamp(.0.as_secs())
    )]
    Restart(Duration),
    /// The queue was full, or the disk failed.
    #[error("the audit log lost {} {}", plural(*events, "event"), between(period))]
    Lost {
        /// How many.
        events: u64,
        /// When.
        period: Period,
    },
    /// The limit on events without a user was reached.
    #[error("a flood left {} out of the audit log {}", plural(*events, "unauthenticated request"), between(period))]
    Unauthenticated {
        /// How many.
        events: u64,
        /// When.
        period: Period,
    },
    /// The writer is behind.
    #[error("the latest events are not written yet, because the disk is slow")]
    Unwritten,
    /// This many lines are not whole events.
    #[error("the audit log has {} near that time", plural(*.0, "damaged line"))]
    Damaged(u64),
    /// Files were removed by a rotation, or cannot be read.
    #[error("{} could not be read; the first is {}: {error}", plural(*files, "audit file"), first.display())]
    Unreadable {
        /// How many.
        files: u64,
        /// The first of them.
        first: PathBuf,
        /// Why that could not be read.
        error: io::Error,
    },
}

fn between(period: &Period) -> String {
    let from = timestamp(period.start().as_secs());
    let to = timestamp(period.end().as_secs());
    format!("between {from} and {to}")
}

/// Counts the files that cannot be read, and keeps the first error.
#[derive(Default)]
pub(super) struct Unreadable {
    files: u64,
    first: Option<(PathBuf, io::Error)>,
}

impl Unreadable {
    pub(super) fn add(&mut self, path: &Path, error: io::Error) {
        self.files += 1;
        self.first.get_or_insert_with(|| (path.to_owned(), error));
    }

    pub(super) fn into_gap(self) -> Option<Gap> {
        let (first, error) = self.first?;
        Some(Gap::Unreadable {
            files: self.files,
            first,
            error,
        })
    }
}
