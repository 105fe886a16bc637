//! Locations of stored bytes, so that values can be evicted from memory and read back.
//!
//! A [`Source`] is an open file, which stays readable after a trim removes its name. An engine must
//! not reuse a file while its source is referenced. The caller verifies checksums.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use super::embedded::files::File;
use crate::Error;

/// A file that bytes can be read back from.
pub struct Source {
    /// The file's path when it was opened, for messages.
    path: PathBuf,
    pub(super) file: Arc<dyn File>,
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Source").field(&self.path).finish()
    }
}

impl Source {
    pub(super) fn new(path: PathBuf, file: Arc<dyn File>) -> Arc<Self> {
        Arc::new(Source { path, file })
    }

    /// Reads `bytes` at `offset`. Blocks.
    ///
    /// # Errors
    /// `Io`, or `Corrupt` if the file is too short.
    pub fn read(&self, offset: u64, bytes: usize) -> Result<Vec<u8>, Error> {
        let mut buffer = vec![0; bytes];
        let read = self.file.read_at(&mut buffer, offset);
        let filled = read.map_err(|source| Error::Io {
            action: format!("cannot read a value from {}", self.path.display()),
            source,
        })?;
        if filled < bytes {
            return Err(self.damaged(offset, "the file ends within a value"));
        }
        Ok(buffer)
    }

    /// The error for corrupt data at `offset`.
    #[must_use]
    pub fn damaged(&self, offset: u64, what: &str) -> Error {
        Error::Corrupt {
            reason: format!(
                "{} at offset={offset}: {what}; check the disk, then restore from a backup",
                self.path.display()
            ),
        }
    }
}

/// A location in a file.
#[derive(Clone, Debug)]
pub struct Location {
    /// The file.
    pub source: Arc<Source>,
    /// The offset in the file.
    pub offset: u64,
}

impl Location {
    /// The location `bytes` further on.
    #[must_use]
    pub fn after(&self, bytes: u64) -> Self {
        Location {
            source: Arc::clone(&self.source),
            offset: self.offset + bytes,
        }
    }
}
