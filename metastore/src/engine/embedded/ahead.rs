//! Reading a log that another process still writes, so that little is left to read once it lets go.
//!
//! ```text
//!  other holder:   append  append  append  append  close
//!  this engine:        [ read ahead    ]             [ lock ][ the rest ]
//! ```
//! Nothing is changed before the lock is held. What was read counts only if, under the lock, the same
//! checkpoint is the newest one and the same segments begin the log; a checkpoint or a trim in between
//! makes it worthless, and all is read anew. Whatever goes wrong while reading ahead does the same.

use super::files::Files;
use super::recover::{self, Found, Sink};
use super::replay::{Progress, Replay};
use super::{checkpoint, segment};
use crate::{Error, Revision};

/// What was read.
#[derive(Debug)]
pub(super) struct Ahead {
    base: Option<checkpoint::Header>,
    /// Revision and bytes of the checkpoint.
    checkpoint: Option<(Revision, u64)>,
    headers: Vec<segment::Header>,
    progress: Progress,
}

/// Hands out what is there.
pub(super) fn read(files: &dyn Files, sink: &mut Sink<'_>) -> Result<Ahead, Error> {
    let names = recover::names(files)?;
    let (headers, _) = recover::read_headers(files, &names)?;
    let base = newest(files, &names)?;
    recover::check_reach(files, &headers, base.as_ref(), None)?;
    let checkpoint = base
        .map(|header| recover::read_checkpoint(files, header.at, sink))
        .transpose()?;
    let at = checkpoint.map(|(at, _)| at);
    let mut replay = Replay::new(files, at, sink).ahead();
    replay.all(&headers)?;
    Ok(Ahead {
        base,
        checkpoint,
        headers,
        progress: replay.progress(),
    })
}

/// Hands out what has come since, under the lock. `None`, and nothing handed out, when what was read
/// is not the beginning of what is there.
pub(super) fn go_on(
    files: &dyn Files,
    ahead: Ahead,
    sink: &mut Sink<'_>,
) -> Result<Option<Found>, Error> {
    let Ahead {
        base: was,
        checkpoint,
        headers: were,
        progress,
    } = ahead;
    let names = recover::names(files)?;
    let (headers, stale) = recover::read_headers(files, &names)?;
    let at = checkpoint.map(|(at, _)| at);
    let base = newest(files, &names)?;
    // After a compaction one revision has another checkpoint, under the same name.
    let is_as_long = checkpoint.is_none_or(|(at, bytes)| {
        let file = files.open(&checkpoint::name(at));
        file.and_then(|file| file.len()).is_ok_and(|it| it == bytes)
    });
    if base != was || !is_as_long || !progress.is_beginning_of(files, &headers, &were)? {
        return Ok(None);
    }
    recover::check_reach(files, &headers, base.as_ref(), None)?;
    recover::remove_leftovers(files, &names)?;
    let mut replay = Replay::going_on(files, at, progress, sink);
    replay.all(&headers)?;
    replay.make_durable()?;
    Ok(Some(replay.found(checkpoint, stale, &names)))
}

/// The newest checkpoint, by its header alone.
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
