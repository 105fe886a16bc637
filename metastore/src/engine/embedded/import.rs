//! Creates a data directory from a single checkpoint, for restores and migrations.
//!
//! ```text
//! begin    lock, marker durable
//! chunk*   checkpoint.tmp
//! finish   checkpoint durable under its name, marker removed
//! ```
//!
//! The directory cannot be opened while the marker exists. Without it, an interrupted restore would
//! look like an empty store. The marker also shows that all other files came from an unfinished
//! import, so the next import may clear them. Any other content is left alone and causes an error.

use std::fmt;
use std::sync::Arc;

use super::checkpoint::{self, CheckpointWriter};
use super::files::{Files, Lock};
use super::lock;
use super::{io_error, remove};
use crate::{Error, Revision};

/// The marker file of an import in progress.
pub(super) const UNFINISHED: &str = "import.unfinished";

/// Fails if the directory holds an unfinished import.
pub(super) fn refuse_unfinished(files: &dyn Files, names: &[String]) -> Result<(), Error> {
    if !is_unfinished(names) {
        return Ok(());
    }
    Err(Error::Import {
        reason: format!(
            "{} is incomplete because a restore or import into it did not finish: run it again, \
             or remove the directory",
            files.place().display()
        ),
    })
}

fn is_unfinished(names: &[String]) -> bool {
    names.iter().any(|name| name == UNFINISHED)
}

/// An import in progress. Its files are removed if it is dropped before
/// [`DirectoryImport::finish`].
pub(crate) struct DirectoryImport {
    files: Arc<dyn Files>,
    at: Revision,
    /// `None` once the checkpoint is finished.
    writer: Option<CheckpointWriter>,
    is_finished: bool,
    /// Declared last, so that it is released last.
    _lock: Arc<dyn Lock>,
}

impl fmt::Debug for DirectoryImport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Filling")
            .field("dir", &self.files.place())
            .field("at", &self.at)
            .finish_non_exhaustive()
    }
}

impl DirectoryImport {
    /// Locks a directory that is empty or holds an unfinished import.
    ///
    /// # Errors
    /// `Import` if it holds anything else, `Stopped` if another process has locked it, `NoSpace`,
    /// or `Io`.
    pub(crate) fn begin(files: Arc<dyn Files>, holder: &str, at: Revision) -> Result<Self, Error> {
        let before = lock::list(&*files)?;
        require_empty(&*files, &before)?;
        let held = lock::take(&*files)?;
        // Check again under the lock: another import may have finished meanwhile.
        require_empty(&*files, &lock::list(&*files)?)?;
        files
            .create(UNFINISHED)
            .and_then(|marker| marker.sync())
            .and_then(|()| files.sync_names())
            .map_err(|source| io_error(&*files, "write", UNFINISHED, source))?;
        let mut filling = DirectoryImport {
            files: Arc::clone(&files),
            at,
            writer: None,
            is_finished: false,
            _lock: Arc::clone(&held),
        };
        remove_checkpoints(&*files)?;
        let epoch = lock::raise(&*files, &*held, &before, holder)?;
        let header = checkpoint::Header {
            at,
            epoch,
            log_sequence: 0,
            needs_from: 1,
        };
        let writer = CheckpointWriter::begin(&*files, &header);
        filling.writer = Some(writer.map_err(|source| filling.write_error(source))?);
        Ok(filling)
    }

    /// Writes the next chunk.
    ///
    /// # Errors
    /// `NoSpace` or `Io`. The import cannot continue.
    pub(crate) fn chunk(&mut self, chunk: &[u8]) -> Result<(), Error> {
        let written = self.writer.as_mut().map(|writer| writer.chunk(chunk));
        written.unwrap_or(Ok(())).map_err(|e| self.write_error(e))
    }

    /// The bytes written so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.writer.as_ref().map_or(0, CheckpointWriter::bytes)
    }

    /// Completes the import, and returns the checkpoint's size.
    ///
    /// # Errors
    /// `NoSpace` or `Io`. The directory then cannot be opened.
    pub(crate) fn finish(mut self) -> Result<u64, Error> {
        let writer = self.writer.take();
        let bytes = writer.map_or(Ok(0), |writer| writer.finish(&*self.files));
        let bytes = bytes.map_err(|source| self.write_error(source))?;
        remove(&*self.files, UNFINISHED, || true)?;
        self.sync_names()?;
        self.is_finished = true;
        Ok(bytes)
    }

    fn write_error(&self, source: std::io::Error) -> Error {
        io_error(&*self.files, "write", &checkpoint::name(self.at), source)
    }

    /// Removes everything that the import wrote. The lock file goes last, so that this cannot
    /// remove the marker of a new import.
    fn clear(&self) -> Result<(), Error> {
        remove_checkpoints(&*self.files)?;
        self.sync_names()?;
        remove(&*self.files, UNFINISHED, || true)?;
        self.sync_names()?;
        remove(&*self.files, lock::NAME, || true)
    }

    fn sync_names(&self) -> Result<(), Error> {
        let synced = self.files.sync_names();
        synced.map_err(|source| io_error(&*self.files, "sync", "", source))
    }
}

impl Drop for DirectoryImport {
    fn drop(&mut self) {
        self.writer = None;
        if !self.is_finished {
            // If this fails the marker stays, and the next open or import explains what to do.
            let _ = self.clear();
        }
    }
}

/// Fails unless the directory is empty or holds only an unfinished import. An empty lock file is
/// allowed: it is from an import that has written nothing yet.
fn require_empty(files: &dyn Files, names: &[String]) -> Result<(), Error> {
    let is_import_file = |name: &str| {
        name == lock::NAME || name == UNFINISHED || checkpoint::revision(name).is_some()
    };
    let is_retry = is_unfinished(names);
    let is_unused = |name: &str| {
        let bytes = || files.open(name).and_then(|file| file.len());
        name == lock::NAME && matches!(bytes(), Ok(0))
    };
    let is_ignorable =
        |name: &str| lock::is_harmless(name) || is_retry && is_import_file(name) || is_unused(name);
    let foreign = names.iter().find(|name| !is_ignorable(name));
    let Some(name) = foreign else {
        return Ok(());
    };
    Err(Error::Import {
        reason: format!(
            "{} is not empty, it contains {name}: name an empty directory or a new one",
            files.place().display()
        ),
    })
}

fn remove_checkpoints(files: &dyn Files) -> Result<(), Error> {
    for name in lock::list(files)? {
        if name == checkpoint::TEMPORARY || checkpoint::revision(&name).is_some() {
            remove(files, &name, || true)?;
        }
    }
    Ok(())
}
