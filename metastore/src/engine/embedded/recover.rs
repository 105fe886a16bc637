//! Reading back what is durable: the newest checkpoint that is whole, then the log after it.
//!
//! One window of one file is held at a time. What a crash can leave (an unfinished checkpoint, a
//! frame that was being written, files of a trim half done) is passed over in silence or with a
//! warning; anything else is damage, and damage before valid data is never cut away.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use super::super::{Place as Kept, Recovered, Source};
use super::files::Files;
use super::replay::Replay;
use super::segment::{self, Info};
use super::{checkpoint, corrupt, io_error, lock, spare};
use crate::{Error, Revision};

pub(super) const RESTORE: &str = "nothing was changed: restore the data directory from a backup";

const OTHER_BUILD: &str = "nothing was changed: run the build that wrote it";

pub(super) type Sink<'a> = dyn FnMut(Recovered, Option<Kept>) -> Result<(), Error> + 'a;

/// Segments that values may be read from, by sequence.
pub(super) type Sources = BTreeMap<u64, Weak<Source>>;

/// What was found.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) checkpoint: Option<(Revision, u64)>,
    /// Oldest first, without a gap.
    pub(super) segments: VecDeque<Info>,
    /// Those that were read, to see whether values are still read from them.
    pub(super) sources: Sources,
    /// The last revision, when there is anything.
    pub(super) tail: Option<Revision>,
    /// Files that nothing needs any more: older or damaged checkpoints, segments before a gap.
    pub(super) stale: Vec<String>,
}

/// Reads everything back into `sink`.
pub(super) fn recover(files: &dyn Files, sink: &mut Sink<'_>) -> Result<Found, Error> {
    let names = names(files)?;
    remove_leftovers(files, &names)?;
    let (headers, stale) = read_headers(files, &names)?;
    let base = choose_base(files, &names, &headers)?;
    let checkpoint = base
        .map(|header| read_checkpoint(files, header.at, sink))
        .transpose()?;
    let mut replay = Replay::new(files, checkpoint.map(|(at, _)| at), sink);
    replay.all(&headers)?;
    replay.make_durable()?;
    Ok(replay.found(checkpoint, stale, &names))
}

/// What lies in the directory, in order.
pub(super) fn names(files: &dyn Files) -> Result<Vec<String>, Error> {
    let mut names = lock::list(files)?;
    names.sort_unstable();
    Ok(names)
}

/// Removes what is unfinished or unused; for the holder of the lock.
pub(super) fn remove_leftovers(files: &dyn Files, names: &[String]) -> Result<(), Error> {
    for name in names.iter().filter(|name| spare::is_leftover(name)) {
        files
            .remove(name)
            .map_err(|source| io_error(files, "remove", name, source))?;
    }
    Ok(())
}

/// Hands a checkpoint out; answers its revision and bytes.
pub(super) fn read_checkpoint(
    files: &dyn Files,
    at: Revision,
    sink: &mut Sink<'_>,
) -> Result<(Revision, u64), Error> {
    let name = checkpoint::name(at);
    sink(Recovered::Checkpoint(at), None)?;
    let source = open_source(files, &name)?;
    let chunk = &mut |chunk, offset| {
        let source = Arc::clone(&source);
        sink(Recovered::Chunk(chunk), Some(Kept { source, offset }))
    };
    // By the same handle: another holder may put a new file under the name meanwhile.
    let read = checkpoint::read(&*source.file, &name, chunk);
    let (_, bytes) = read.map_err(|error| unreadable(files, &name, error, ""))?;
    Ok((at, bytes))
}

/// Opens a file for values that are read back from it.
pub(super) fn open_source(files: &dyn Files, name: &str) -> Result<Arc<Source>, Error> {
    let file = files
        .open(name)
        .map_err(|source| io_error(files, "open", name, source))?;
    Ok(Source::new(files.place().join(name), Arc::from(file)))
}

/// Headers of the segments without a gap that end the log, oldest first, and names of those before
/// the gap.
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

/// The newest checkpoint that is whole; `None` when there is none and the log reaches back to the
/// beginning. One is read through beforehand only when there would be
/// something to fall back to.
fn choose_base(
    files: &dyn Files,
    names: &[String],
    log: &[segment::Header],
) -> Result<Option<checkpoint::Header>, Error> {
    let mut candidates: Vec<&String> = names
        .iter()
        .filter(|n| checkpoint::revision(n).is_some())
        .collect();
    let log_is_whole = log.first().is_some_and(|first| first.sequence == 1);
    let mut damage = None;
    while let Some(name) = candidates.pop() {
        let read = if log_is_whole || !candidates.is_empty() || damage.is_some() {
            let file = files.open(name).map_err(checkpoint::ReadError::Io);
            file.and_then(|file| checkpoint::read(&*file, name, &mut |_, _| Ok(())))
                .map(|(header, _)| header)
        } else {
            checkpoint::peek(files, name)
        };
        match read {
            Ok(header) => {
                check_reach(files, log, Some(&header), damage)?;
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
    check_reach(files, log, None, damage)?;
    Ok(None)
}

/// Whether the log goes on from where the checkpoint stands, and as far as it must.
pub(super) fn check_reach(
    files: &dyn Files,
    log: &[segment::Header],
    base: Option<&checkpoint::Header>,
    damage: Option<Error>,
) -> Result<(), Error> {
    let newest = log.last().map_or(0, |last| last.sequence);
    let (is_reached, needed) = match (base, log.first()) {
        (Some(base), Some(first)) => {
            let is_short = (1..first.sequence).contains(&base.needs_from);
            (first.base <= base.at && !is_short, base.log_sequence)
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
