//! Reads the log while another process still writes it, so that little is left to read once that
//! process releases the lock.
//!
//! ```text
//!  other holder:   append  append  append  append  close
//!  this engine:        [ read ahead    ]             [ lock ][ the rest ]
//! ```
//!
//! Nothing is modified before the lock is held. What was read is used only if, under the lock, the
//! newest checkpoint and the first segments are still the same. After a checkpoint, a trim or any
//! error in between, recovery starts over.

use super::super::Sink;
use super::files::Files;
use super::recover::{self, RecoveredLog};
use super::replay::{Progress, Replay};
use super::{checkpoint, segment};
use crate::Error;

/// What was read before the lock was taken.
#[derive(Debug)]
pub(super) struct Ahead {
    base: Option<checkpoint::Header>,
    checkpoint: Option<checkpoint::Info>,
    headers: Vec<segment::Header>,
    progress: Progress,
}

/// Passes the current checkpoint and log to `sink`.
pub(super) fn read(files: &dyn Files, sink: Sink<'_>) -> Result<Ahead, Error> {
    let names = recover::names(files)?;
    let (headers, _) = recover::read_headers(files, &names)?;
    let base = newest(files, &names)?;
    recover::check_continuity(files, &headers, base.as_ref(), None)?;
    let mut progress = Progress::default();
    let checkpoint = base
        .map(|header| recover::read_checkpoint(files, header.at, &mut progress.sources, sink))
        .transpose()?;
    let at = checkpoint.map(|info| info.at);
    let mut replay = Replay::new(files, at, progress, sink).ahead();
    replay.all(&headers)?;
    Ok(Ahead {
        base,
        checkpoint,
        headers,
        progress: replay.progress(),
    })
}

/// Under the lock, passes what was appended since to `sink`. Returns `None` without passing
/// anything if what was read is no longer a prefix of the log.
pub(super) fn read_rest(
    files: &dyn Files,
    ahead: Ahead,
    sink: Sink<'_>,
) -> Result<Option<RecoveredLog>, Error> {
    let Ahead {
        base: earlier_base,
        checkpoint,
        headers: earlier_headers,
        progress,
    } = ahead;
    let names = recover::names(files)?;
    let (headers, stale) = recover::read_headers(files, &names)?;
    let at = checkpoint.map(|info| info.at);
    let base = newest(files, &names)?;
    // After a compaction, a different checkpoint can have the same revision and name.
    let has_same_length = checkpoint.is_none_or(|info| {
        let file = files.open(&checkpoint::name(info.at));
        file.and_then(|file| file.len())
            .is_ok_and(|bytes| bytes == info.bytes)
    });
    if base != earlier_base
        || !has_same_length
        || !progress.is_prefix_of(files, &headers, &earlier_headers)?
    {
        return Ok(None);
    }
    recover::check_continuity(files, &headers, base.as_ref(), None)?;
    recover::remove_leftovers(files, &names)?;
    let mut replay = Replay::new(files, at, progress, sink);
    replay.all(&headers)?;
    replay.make_durable()?;
    Ok(Some(replay.found(checkpoint, stale, &names)))
}

/// Reads the header of the newest checkpoint.
fn newest(files: &dyn Files, names: &[String]) -> Result<Option<checkpoint::Header>, Error> {
    let newest = names
        .iter()
        .rfind(|name| checkpoint::revision(name).is_some());
    newest
        .map(|name| {
            let header = checkpoint::peek(files, name);
            header.map_err(|error| recover::unreadable(files, name, error, ""))
        })
        .transpose()
}
