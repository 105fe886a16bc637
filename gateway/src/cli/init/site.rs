//! Writes the output directory: first into a hidden directory inside it, then by renaming.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use crate::cli::push::record::{Record, RecordError};

/// A file, by its path below the output directory.
#[derive(Clone)]
pub(super) struct File {
    pub(super) name: String,
    pub(super) bytes: Vec<u8>,
    mode: u32,
}

impl File {
    pub(super) fn public(name: &str, bytes: impl Into<Vec<u8>>) -> Self {
        File {
            name: name.to_owned(),
            bytes: bytes.into(),
            mode: 0o644,
        }
    }

    pub(super) fn secret(name: &str, bytes: impl Into<Vec<u8>>) -> Self {
        File {
            mode: 0o600,
            ..File::public(name, bytes)
        }
    }

    /// With the mode of the site's file, in which the operator may have embedded a key.
    pub(super) fn replacing(site: &Path, name: &str, text: String) -> io::Result<Self> {
        Ok(File {
            mode: fs::metadata(site.join(name))?.permissions().mode() & 0o777,
            ..File::public(name, text)
        })
    }
}

/// Files that have not been moved into place. Dropping it removes them.
pub(super) struct Staged {
    out: PathBuf,
    is_new: bool,
    may_replace: bool,
    dir: PathBuf,
    names: Vec<String>,
}

/// Why the files were not written.
#[derive(Debug, thiserror::Error)]
pub(super) enum WriteError {
    #[error("cannot write {}: {error}; choose another directory with --out", path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error(
        "nothing was written, because {} {}; choose another --out, or replace them with --force",
        first.display(),
        exist(*others)
    )]
    Exists { first: PathBuf, others: usize },
    #[error(transparent)]
    Record(#[from] RecordError),
}

fn exist(others: usize) -> String {
    match others {
        0 => "exists".to_owned(),
        more => format!("and {more} more of the files exist"),
    }
}

fn cannot_write(path: &Path, error: io::Error) -> WriteError {
    let path = path.to_owned();
    WriteError::Io { path, error }
}

fn create_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)
}

impl Staged {
    pub(super) fn new(out: &Path, may_replace: bool) -> Result<Self, WriteError> {
        let dir = out.join(format!(".init-{}", uuid::Uuid::new_v4().simple()));
        let is_new = !out.exists();
        fs::create_dir_all(&dir).map_err(|error| cannot_write(out, error))?;
        Ok(Staged {
            out: out.to_owned(),
            is_new,
            may_replace,
            dir,
            names: Vec::new(),
        })
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn write(&mut self, files: Vec<File>) -> Result<(), WriteError> {
        for File { name, bytes, mode } in files {
            let path = self.dir.join(&name);
            let written = create_parent(&path).and_then(|()| {
                let mut options = OpenOptions::new();
                let mut file = options.write(true).create_new(true).mode(mode).open(path)?;
                file.write_all(&bytes)?;
                file.sync_all()
            });
            written.map_err(|error| cannot_write(&self.out.join(&name), error))?;
            self.names.push(name);
        }
        Ok(())
    }

    /// Moves nothing if a file exists that may not be replaced.
    pub(super) fn commit(self) -> Result<(), WriteError> {
        let targets = || self.names.iter().map(|it| self.out.join(it));
        let existing: Vec<_> = targets()
            .filter(|it| it.symlink_metadata().is_ok())
            .collect();
        if let Some(first) = existing.first().filter(|_| !self.may_replace) {
            let first = first.clone();
            let others = existing.len() - 1;
            return Err(WriteError::Exists { first, others });
        }
        for target in targets() {
            let checked = if target.is_dir() {
                Err(io::ErrorKind::IsADirectory.into())
            } else {
                create_parent(&target)
            };
            checked.map_err(|error| cannot_write(&target, error))?;
        }
        let record = if self.out.join("sluice.yaml").exists() {
            Record::open(&self.out)?
        } else {
            // Only a new site is known to have no other copy.
            let is_new_site = self.names.iter().any(|name| name == "sluice.yaml");
            is_new_site.then(|| Record::new(&self.out))
        };
        for (name, target) in self.names.iter().zip(targets()) {
            let moved = fs::rename(self.dir.join(name), &target);
            moved.map_err(|error| cannot_write(&target, error))?;
        }
        if let Some(mut record) = record {
            record.add_written(&self.names)?;
        }
        Ok(())
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
        if self.is_new {
            // This fails, as it should, once files have been moved in.
            let _ = fs::remove_dir(&self.out);
        }
    }
}
