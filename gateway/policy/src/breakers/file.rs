//! The file `breakers.json` in `stateDir`.
//!
//! It is merged before it is written, and read again periodically: during an upgrade two processes
//! use it, and each must learn the other's changes.

use std::io;
use std::path::{Path, PathBuf};

use sluice_core::atomic_file;

use super::record::{DecodeError, Records};

#[derive(Clone)]
pub(super) struct File {
    pub(super) path: PathBuf,
}

impl File {
    pub(super) fn new(state_dir: &Path) -> Self {
        File {
            path: state_dir.join("breakers.json"),
        }
    }

    /// Blocking. A damaged file is an error, since starting without it would close breakers silently.
    pub(super) fn load(&self) -> io::Result<Records> {
        self.read()?.map_err(|why| {
            io::Error::other(format!("{why}; remove the file to close all breakers"))
        })
    }

    /// Gives the saved records to `merge`, and saves its result if that differs. Blocking, and
    /// for one thread only, so that an older set cannot overtake a newer one.
    pub(super) fn sync(&self, merge: impl FnOnce(&Records) -> Records) -> io::Result<()> {
        let saved = match self.read()? {
            Err(newer @ DecodeError::Newer(_)) => return Err(io::Error::other(newer)),
            saved => saved.ok(),
        };
        let merged = merge(saved.as_ref().unwrap_or(&Records::default()));
        if saved.as_ref() == Some(&merged) {
            return Ok(());
        }
        atomic_file::write(&self.path, &merged.encode())
    }

    fn read(&self) -> io::Result<Result<Records, DecodeError>> {
        match std::fs::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Ok(Records::default())),
            bytes => Ok(Records::decode(&bytes?)),
        }
    }
}
