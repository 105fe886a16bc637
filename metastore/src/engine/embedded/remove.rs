//! Removes files without stalling the log.
//!
//! A file system frees a file's blocks in one go when its last handle is closed, and the log's syncs
//! wait for that. A large file is therefore shrunk in steps first.

use std::io;

use super::files::{File, Files};
use super::io_error;
use crate::Error;

/// A few milliseconds of disk time.
const STEP_BYTES: u64 = 8 << 20;

/// Removes a file if it exists, and shrinks it for as long as `may_shrink` allows. That must be
/// false for a file that values or readers refer to.
pub(super) fn remove(
    files: &dyn Files,
    name: &str,
    may_shrink: impl Fn() -> bool,
) -> Result<(), Error> {
    let is_large = |file: &dyn File| file.len().is_ok_and(|bytes| bytes > STEP_BYTES);
    let file = files.open(name).ok();
    match files.remove(name) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            return Err(io_error(files, "remove", name, source));
        }
        _ => {}
    }
    let Some(file) = file.filter(|file| may_shrink() && is_large(&**file)) else {
        return Ok(());
    };
    // Otherwise a power loss could bring the name back, with a part of the contents.
    files
        .sync_names()
        .map_err(|source| io_error(files, "sync the data directory", "", source))?;
    if let Err(error) = shrink(&*file, may_shrink) {
        // Closing it frees the rest.
        tracing::debug!(%error, name, "cannot shrink a removed file");
    }
    Ok(())
}

fn shrink(file: &dyn File, may_shrink: impl Fn() -> bool) -> io::Result<()> {
    if file.has_link()? {
        return Ok(());
    }
    let mut bytes = file.len()?;
    while bytes > 0 && may_shrink() {
        bytes = bytes.saturating_sub(STEP_BYTES);
        file.truncate(bytes)?;
        // Otherwise the file system's journal would gather the steps into one.
        file.sync()?;
    }
    Ok(())
}
