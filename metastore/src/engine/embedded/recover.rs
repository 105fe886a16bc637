//! Recovery: reads the newest complete checkpoint, then the log after it.
//!
//! Only one window of one file is in memory at a time. What a crash can leave behind is skipped: an
//! unfinished checkpoint, a torn frame, or the files of a partial trim. Anything else is
//! corruption, and corruption that precedes valid data is never truncated away.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use super::super::{Location, Recovered, Sink, Source};
use super::files::Files;
use super::replay::{Progress, Replay};
use super::segment::{self, Info};
use super::{checkpoint, corrupt, io_error, lock, spare};
use crate::{Error, Revision};

pub(super) const RESTORE: &str = "nothing was changed: restore the data directory from a backup";

const OTHER_BUILD: &str = "nothing was changed: run the build that wrote it";

/// Files that evicted values or readers may refer to, by name.
pub(super) type Sources = BTreeMap<String, Weak<Source>>;

/// The state of the directory after recovery.
#[derive(Debug)]
pub(super) struct RecoveredLog {
    pub(super) checkpoint: Option<checkpoint::Info>,
    /// Oldest first, without gaps.
    pub(super) segments: VecDeque<Info>,
    /// The files that were read, to check later whether values still refer to them.
    pub(super) sources: Sources,
    /// The last revision, unless the store is empty.
    pub(super) tail: Option<Revision>,
    /// Files to remove: older or damaged checkpoints, and segments before a gap.
    pub(super) stale: Vec<String>,
}

/// Passes the checkpoint and the log to `sink`.
pub(super) fn recover(files: &dyn Files, sink: Sink<'_>) -> Result<RecoveredLog, Error> {
    let names = names(files)?;
    remove_leftovers(files, &names)?;
    let (headers, stale) = read_headers(files, &names)?;
    let base = choose_base(files, &names, &headers)?;
    let mut progress = Progress::default();
    let checkpoint = base
        .map(|header| read_checkpoint(files, header.at, &mut progress.sources, sink))
        .transpose()?;
    let mut replay = Replay::new(files, checkpoint.map(|info| info.at), progress, sink);
    replay.all(&headers)?;
    replay.make_durable()?;
    Ok(replay.found(checkpoint, stale, &names))
}

/// Lists the directory in name order.
pub(super) fn names(files: &dyn Files) -> Result<Vec<String>, Error> {
    let mut names = lock::list(files)?;
    names.sort_unstable();
    Ok(names)
}

/// Removes temporary files and spares. The caller must hold the lock.
pub(super) fn remove_leftovers(files: &dyn Files, names: &[String]) -> Result<(), Error> {
    for name in names.iter().filter(|name| spare::is_leftover(name)) {
        files
            .remove(name)
            .map_err(|source| io_error(files, "remove", name, source))?;
    }
    Ok(())
}

/// Passes a checkpoint to `sink`, and returns its revision and size.
pub(super) fn read_checkpoint(
    files: &dyn Files,
    at: Revision,
    sources: &mut Sources,
    sink: Sink<'_>,
) -> Result<checkpoint::Info, Error> {
    let name = checkpoint::name(at);
    sink(Recovered::Checkpoint(at), None)?;
    let source = open_source(files, &name)?;
    sources.insert(name.clone(), Arc::downgrade(&source));
    let chunk = &mut |chunk, offset| {
        let source = Arc::clone(&source);
        sink(Recovered::Chunk(chunk), Some(Location { source, offset }))
    };
    // Use the same handle, because another process may replace the file meanwhile.
    let read = checkpoint::read(&*source.file, &name, chunk);
    let (_, bytes) = read.map_err(|error| unreadable(files, &name, error, ""))?;
    Ok(checkpoint::Info { at, bytes })
}

/// Opens a file for reading evicted values.
pub(super) fn open_source(files: &dyn Files, name: &str) -> Result<Arc<Source>, Error> {
    let file = files
        .open(name)
        .map_err(|source| io_error(files, "open", name, source))?;
    Ok(Source::new(files.place().join(name), Arc::from(file)))
}

/// Returns the headers of the last unbroken run of segments, oldest first, and the names of the
/// segments before it.
pub(super) fn read_headers(
    files: &dyn Files,
    names: &[String],
) -> Result<(Vec<segment::Header>, Vec<String>), Error> {
    let mut headers: Vec<segment::Header> = Vec::new();
    let mut stale = Vec::new();
    for name in names {
        let Some(sequence) = segment::sequence(name) else {
            continue;
        };
        let header = read_header(files, name)?;
        if header.sequence != sequence {
            return Err(corrupt(
                files,
                name,
                "is the file of another segment",
                RESTORE,
            ));
        }
        if headers
            .last()
            .is_some_and(|last| last.sequence + 1 != sequence)
        {
            stale.extend(
                headers
                    .drain(..)
                    .map(|header| segment::name(header.sequence)),
            );
        }
        headers.push(header);
    }
    Ok((headers, stale))
}

fn read_header(files: &dyn Files, name: &str) -> Result<segment::Header, Error> {
    let mut bytes = [0; segment::HEADER_BYTES];
    files
        .open(name)
        .and_then(|file| file.read_at(&mut bytes, 0))
        .map_err(|source| io_error(files, "read", name, source))?;
    segment::Header::decode(&bytes).map_err(|error| match error {
        segment::HeaderError::Damaged => {
            corrupt(files, name, &format!("at offset=0: {error}"), RESTORE)
        }
        segment::HeaderError::Version(_) => corrupt(files, name, &error.to_string(), OTHER_BUILD),
    })
}

/// Selects the newest intact checkpoint, or `None` if the log is complete without one. A checkpoint
/// is verified in advance only if there is something to fall back to.
fn choose_base(
    files: &dyn Files,
    names: &[String],
    log: &[segment::Header],
) -> Result<Option<checkpoint::Header>, Error> {
    let mut candidates: Vec<&String> = names
        .iter()
        .filter(|n| checkpoint::revision(n).is_some())
        .collect();
    let log_is_complete = log.first().is_some_and(|first| first.sequence == 1);
    let mut damage = None;
    while let Some(name) = candidates.pop() {
        let read = if log_is_complete || !candidates.is_empty() || damage.is_some() {
            let file = files.open(name).map_err(checkpoint::ReadError::Io);
            file.and_then(|file| checkpoint::read(&*file, name, &mut |_, _| Ok(())))
                .map(|(header, _)| header)
        } else {
            checkpoint::peek(files, name)
        };
        match read {
            Ok(header) => {
                check_continuity(files, log, Some(&header), damage)?;
                return Ok(Some(header));
            }
            Err(error @ checkpoint::ReadError::Damaged(..)) => {
                let error = unreadable(
                    files,
                    name,
                    error,
                    ", and the log does not reach back before it",
                );
                tracing::warn!(%error, "skipping a damaged checkpoint");
                damage.get_or_insert(error);
            }
            Err(error) => return Err(unreadable(files, name, error, "")),
        }
    }
    check_continuity(files, log, None, damage)?;
    Ok(None)
}

/// Checks that the log continues from the checkpoint, and has every segment that it requires.
pub(super) fn check_continuity(
    files: &dyn Files,
    log: &[segment::Header],
    base: Option<&checkpoint::Header>,
    damage: Option<Error>,
) -> Result<(), Error> {
    let newest = log.last().map_or(0, |last| last.sequence);
    let (is_reached, needed) = match (base, log.first()) {
        (Some(base), Some(first)) => {
            // The range starts at 1, because a `needs_from` of 0 means unknown.
            let lacks_needed_segments = (1..first.sequence).contains(&base.needs_from);
            (
                first.base <= base.at && !lacks_needed_segments,
                base.log_sequence,
            )
        }
        (Some(base), None) => (true, base.log_sequence),
        (None, Some(first)) => (first.sequence == 1, 0),
        (None, None) => (damage.is_none(), 0),
    };
    if is_reached && newest >= needed {
        return Ok(());
    }
    if let Some(damage) = damage {
        return Err(damage);
    }
    let what = if is_reached {
        format!("lacks log segment {}", segment::name(needed))
    } else {
        let first = log.first().map_or(0, |first| first.sequence);
        format!("lacks what is before log segment {}", segment::name(first))
    };
    Err(corrupt(files, "", &what, RESTORE))
}

pub(super) fn unreadable(
    files: &dyn Files,
    name: &str,
    error: checkpoint::ReadError,
    more: &str,
) -> Error {
    match error {
        checkpoint::ReadError::Damaged(offset, what) => corrupt(
            files,
            name,
            &format!("at offset={offset}: {what}{more}"),
            RESTORE,
        ),
        checkpoint::ReadError::Version(version) => {
            let what = format!(
                "is of format version {version}, this build reads {}",
                checkpoint::VERSION
            );
            corrupt(files, name, &what, OTHER_BUILD)
        }
        checkpoint::ReadError::Io(source) => io_error(files, "read", name, source),
        checkpoint::ReadError::Sink(error) => error,
    }
}
