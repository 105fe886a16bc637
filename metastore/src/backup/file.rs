//! Writes a file atomically.
//!
//! The data goes to `NAME.part`, which is synced and then renamed. An error removes the part file.
//! A killed process leaves it behind, and the next writer replaces it. If two writers use the same
//! name at once, the earlier one fails.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags};

use crate::{Error, private};

/// The suffix of a file that is being written.
pub(super) const PART: &str = ".part";

/// A file being written. It is removed if dropped before [`PartFile::finish`].
#[derive(Debug)]
pub struct PartFile {
    path: PathBuf,
    part: PathBuf,
    file: File,
    is_finished: bool,
}

impl PartFile {
    /// Starts writing `path`, which must not exist.
    ///
    /// # Errors
    /// `Io` if the file exists or cannot be created, or `NoSpace`.
    pub fn create(path: &Path) -> Result<Self, Error> {
        if fs::symlink_metadata(path).is_ok() {
            return Err(failed("write", path, io::ErrorKind::AlreadyExists.into()));
        }
        let mut name = path.file_name().map_or_else(OsString::new, OsString::from);
        name.push(PART);
        let part = path.with_file_name(name);
        // Do not overwrite an old part file: it may be a link, readable by others, or still in use.
        // If it cannot be removed, `create_new` reports that.
        let _ = fs::remove_file(&part);
        let mut options = OpenOptions::new();
        options
            .write(true)
            .create_new(true)
            .mode(private::FILE_MODE);
        let file = options.open(&part);
        Ok(PartFile {
            path: path.to_owned(),
            file: file.map_err(|source| failed("create", &part, source))?,
            part,
            is_finished: false,
        })
    }

    /// The temporary path, where the data can be verified before it is finished.
    #[must_use]
    pub fn part(&self) -> &Path {
        &self.part
    }

    /// Appends `bytes`.
    ///
    /// # Errors
    /// `NoSpace` or `Io`.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let written = self.file.write_all(bytes);
        written.map_err(|source| failed("write", &self.part, source))
    }

    /// Syncs the data without renaming the file.
    ///
    /// # Errors
    /// `NoSpace` or `Io`.
    pub fn sync(&self) -> Result<(), Error> {
        let synced = self.file.sync_all();
        synced.map_err(|source| failed("sync", &self.part, source))
    }

    /// Durably renames the file to its final name, without replacing an existing file.
    ///
    /// # Errors
    /// `NoSpace` or `Io`.
    pub fn finish(mut self) -> Result<(), Error> {
        self.sync()?;
        if !self.owns_part_path() {
            let why = io::Error::other("another save has replaced it: name another file");
            return Err(failed("finish", &self.part, why));
        }
        let renamed =
            rustix::fs::renameat_with(CWD, &self.part, CWD, &self.path, RenameFlags::NOREPLACE);
        match renamed {
            Ok(()) => {}
            // This file system does not support `RENAME_NOREPLACE`.
            Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOSYS) => {
                fs::rename(&self.part, &self.path).map_err(|e| failed("rename", &self.part, e))?;
            }
            Err(errno) => return Err(failed("name", &self.path, errno.into())),
        }
        self.is_finished = true;
        let folder = self.path.parent().filter(|it| !it.as_os_str().is_empty());
        let folder = folder.unwrap_or(Path::new("."));
        File::open(folder)
            .and_then(|folder| folder.sync_all())
            .map_err(|source| failed("sync", folder, source))
    }

    fn owns_part_path(&self) -> bool {
        match (self.file.metadata(), fs::symlink_metadata(&self.part)) {
            (Ok(own), Ok(named)) => own.ino() == named.ino(),
            _ => false,
        }
    }
}

impl Drop for PartFile {
    fn drop(&mut self) {
        if !self.is_finished && self.owns_part_path() {
            // If this fails, the next writer replaces the file.
            let _ = fs::remove_file(&self.part);
        }
    }
}

fn failed(action: &str, path: &Path, source: io::Error) -> Error {
    let why = match source.kind() {
        io::ErrorKind::AlreadyExists => ", which already exists: name another file",
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            ": free up space there, or name another directory"
        }
        _ => "",
    };
    Error::Io {
        action: format!("cannot {action} {}{why}", path.display()),
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_of_two_concurrent_writers_fails() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let mut first = PartFile::create(&path).unwrap();
        first.write(b"first").unwrap();
        let mut second = PartFile::create(&path).unwrap();
        assert!(first.finish().is_err() && !path.exists());
        second.write(b"second").unwrap();
        second.finish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"second");
    }

    #[test]
    fn file_appears_only_when_finished() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let mut file = PartFile::create(&path).unwrap();
        file.write(b"half").unwrap();
        assert!(file.part().exists() && !path.exists());
        drop(file);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);

        // A killed process would leave this behind.
        fs::write(dir.path().join("a.part"), b"longer than the new one").unwrap();
        let mut file = PartFile::create(&path).unwrap();
        file.write(b"whole").unwrap();
        file.finish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"whole");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);

        let again = PartFile::create(&path).unwrap_err().to_string();
        assert!(again.contains("already exists"), "{again}");
        let other = dir.path().join("b");
        let late = PartFile::create(&other).unwrap();
        fs::write(&other, b"another's").unwrap();
        let late = late.finish().unwrap_err().to_string();
        assert!(late.contains("already exists"), "{late}");
        assert_eq!(fs::read(&other).unwrap(), b"another's");
    }
}
