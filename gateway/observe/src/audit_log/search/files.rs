//! Finds the parts of the audit files that hold the events of a time.
//!
//! The file that is being written is opened first and stays open, so a rotation can neither hide
//! its events nor show them twice. A rotated file is open only while it is read, because there can
//! be thousands. Names only order the files: during an upgrade, a rotated one can still grow.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::gap::Unreadable;
use super::line;
use crate::audit::rotated_files;

/// Far above an event with the longest headers. A longer line is read in pieces, as damaged ones.
pub(super) const LINE_BYTES_MAX: u64 = 4 << 20;

/// Whole lines of one file.
pub(super) struct Part {
    pub(super) path: PathBuf,
    pub(super) bytes: Range<u64>,
    /// Set for the file that is being written.
    file: Option<File>,
}

impl Part {
    pub(super) fn open(&self) -> io::Result<File> {
        match &self.file {
            Some(file) => file.try_clone(),
            None => File::open(&self.path),
        }
    }
}

/// What a search has to read.
#[derive(Default)]
pub(super) struct Plan {
    /// Oldest first.
    pub(super) parts: Vec<Part>,
    /// The end of the first request in any file.
    pub(super) oldest: Option<Duration>,
    pub(super) unreadable: Unreadable,
}

/// The parts with the events that ended within `times`.
pub(super) fn plan(path: &Path, times: Range<Duration>) -> Plan {
    let mut plan = Plan::default();
    let current = File::open(path);
    let metadata = current.as_ref().ok().and_then(|it| it.metadata().ok());
    let inode = metadata.map(|it| it.ino());
    let rotated = rotated_files(path).unwrap_or_else(|error| {
        plan.unreadable.add(path.parent().unwrap_or(path), error);
        Vec::new()
    });
    let is_current = |path: &Path| path.metadata().is_ok_and(|it| Some(it.ino()) == inode);
    // If the open file has been rotated since, the files after it are newer than the search.
    for path in rotated.iter().take_while(|path| !is_current(path)) {
        plan.add(path, File::open(path), &times, false);
    }
    plan.add(path, current, &times, true);
    plan
}

impl Plan {
    fn add(&mut self, path: &Path, file: io::Result<File>, times: &Range<Duration>, keep: bool) {
        let located = file.and_then(|file| Ok((self.locate(&file, times)?, file)));
        match located {
            Ok((bytes, _)) if bytes.is_empty() => {}
            Ok((bytes, file)) => self.parts.push(Part {
                path: path.to_owned(),
                bytes,
                file: keep.then_some(file),
            }),
            Err(error) => self.unreadable.add(path, error),
        }
    }

    fn locate(&mut self, file: &File, times: &Range<Duration>) -> io::Result<Range<u64>> {
        let length = file.metadata()?.len();
        let Some(first) = first_event(file, 0..length)? else {
            // Whatever it holds is reported as damaged.
            return Ok(0..length);
        };
        self.oldest = Some(self.oldest.map_or(first.ended, |it| it.min(first.ended)));
        if first.ended >= times.end {
            return Ok(0..0);
        }
        let start = offset_of(file, 0..length, times.start)?;
        let end = offset_of(file, start..length, times.end)?;
        // Damaged lines up to the next event may be of that time too.
        let following = first_event(file, end..length)?;
        Ok(start..following.map_or(length, |event| event.start))
    }
}

struct Probe {
    ended: Duration,
    /// The offset of its line.
    start: u64,
    /// The offset after its line.
    next: u64,
}

/// The offset after the last event in `bytes` that ended before `time`, or else their start.
fn offset_of(file: &File, bytes: Range<u64>, time: Duration) -> io::Result<u64> {
    let mut low = bytes.start;
    let mut high = bytes.end;
    while low < high {
        let middle = low.midpoint(high);
        match first_event(file, middle..high)? {
            Some(event) if event.ended < time => low = event.next,
            _ => high = middle,
        }
    }
    Ok(low.min(bytes.end))
}

/// The first event whose line starts within `starts`.
fn first_event(mut file: &File, starts: Range<u64>) -> io::Result<Option<Probe>> {
    // The byte before shows whether a line starts here.
    let mut next = file.seek(SeekFrom::Start(starts.start.saturating_sub(1)))?;
    let mut reader = BufReader::new(file);
    let mut text = Vec::new();
    while next < starts.end {
        let start = next;
        text.clear();
        let mut limited = (&mut reader).take(LINE_BYTES_MAX);
        match limited.read_until(b'\n', &mut text)? {
            0 => break,
            length => next += length as u64,
        }
        if start >= starts.start
            && let Some(ended) = line::ended(&text)
        {
            return Ok(Some(Probe { ended, start, next }));
        }
    }
    Ok(None)
}
