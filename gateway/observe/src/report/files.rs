//! The saved counts: one JSON file for each day in UTC, such as `2026-03-02.v2.json`.
//!
//! During an in-place upgrade two processes share the directory. Each adds its own counts to the
//! file under a lock, and replaces it atomically, so readers need no lock. The version is also in
//! the name, so that no release ever replaces a file of a later one. Any new field or counter needs
//! a new version.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::Offset;
use serde::{Deserialize, Serialize};
use sluice_core::atomic_file;

use super::counts::{Counts, DAY, Hours, merge_hours};

/// Version 2 adds stored bytes. A file of version 1 is read, and never changed.
const VERSION: u32 = 2;

/// Well above what a day takes if every name has the greatest length and needs escapes throughout.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// In the name of a file that was set aside.
const DAMAGED: &str = "damaged";

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Day {
    version: u32,
    hours: Hours,
}

#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error("cannot be read: {0}")]
    Io(#[from] io::Error),
    #[error("is damaged: {0}")]
    Damaged(#[from] serde_json::Error),
    #[error("has format version {0}, and this release reads up to version {VERSION}")]
    Version(u32),
}

/// A file in the report's directory.
struct DayFile {
    /// The start of its day, in seconds since the Unix epoch.
    day: u64,
    kind: Kind,
    path: PathBuf,
}

/// What a file is, by its name.
enum Kind {
    Readable,
    Newer(u32),
    SetAside,
    /// Being written, or left by a crash.
    Temporary,
}

pub(super) struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing is not enough while a child process that is starting shares the descriptor.
        let _ = self.0.unlock();
    }
}

pub(super) struct Files(pub(super) PathBuf);

impl Files {
    /// Held while files are changed. `None` if another process has it.
    pub(super) fn lock(&self) -> io::Result<Option<Lock>> {
        fs::create_dir_all(&self.0)?;
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false).mode(0o600);
        let file = options.open(self.0.join("lock"))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Lock(file))),
            Err(fs::TryLockError::WouldBlock) => Ok(None),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }

    /// Adds hours of the day that starts at `day`. Needs the lock.
    pub(super) fn add(&self, day: u64, hours: &Hours) -> io::Result<()> {
        let start = i64::try_from(day).map_err(io::Error::other)?;
        let start = Timestamp::from_second(start).map_err(io::Error::other)?;
        let date = Offset::UTC.to_datetime(start).date();
        let path = self.0.join(format!("{date}.v{VERSION}.json"));
        let mut all = match read(&path) {
            Ok(saved) => saved,
            Err(ReadError::Io(error)) if error.kind() == ErrorKind::NotFound => Hours::new(),
            Err(ReadError::Io(error)) => return Err(error),
            Err(error) => {
                let aside = format!("json.{DAMAGED}-{}", uuid::Uuid::new_v4().simple());
                let aside = path.with_extension(aside);
                fs::rename(&path, &aside)?;
                let path = path.display();
                let moved_to = aside.display();
                tracing::warn!(%path, %moved_to, "a file of the report {error}");
                Hours::new()
            }
        };
        merge_hours(&mut all, hours);
        all.values_mut().for_each(Counts::compact);
        let day = Day {
            version: VERSION,
            hours: all,
        };
        atomic_file::write(&path, &serde_json::to_vec(&day)?)
    }

    /// Removes the days before `oldest`, but no file that it cannot read. Needs the lock.
    pub(super) fn remove_before(&self, oldest: u64) -> io::Result<()> {
        for DayFile { day, kind, path } in self.list()? {
            if day + DAY <= oldest && matches!(kind, Kind::Readable | Kind::Temporary) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Adds the hours from `start` on to `sum`. Returns a warning for each file that it leaves out.
    pub(super) fn sum(&self, start: u64, sum: &mut Counts) -> Vec<String> {
        let files = match self.list() {
            Ok(files) => files,
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => return vec![format!("cannot read {}: {error}", self.0.display())],
        };
        let mut warnings = Vec::new();
        for DayFile { kind, path, .. } in files.into_iter().filter(|it| it.day + DAY > start) {
            let problem = match kind {
                Kind::Readable => match read(&path) {
                    Ok(hours) => {
                        hours.range(start..).for_each(|(_, it)| sum.merge(it));
                        continue;
                    }
                    Err(error) => error.to_string(),
                },
                Kind::Newer(version) => ReadError::Version(version).to_string(),
                Kind::SetAside => "was unreadable and is set aside until you remove it".to_owned(),
                Kind::Temporary => continue,
            };
            let path = path.display();
            warnings.push(format!("{path} {problem}; its counts are not included"));
        }
        warnings
    }

    /// The files, oldest first.
    fn list(&self) -> io::Result<Vec<DayFile>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.0)? {
            let entry = entry?;
            if let Some((day, kind)) = entry.file_name().to_str().and_then(parse_name) {
                files.push(DayFile {
                    day,
                    kind,
                    path: entry.path(),
                });
            }
        }
        files.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(files)
    }
}

fn parse_name(name: &str) -> Option<(u64, Kind)> {
    let (date, rest) = name.split_once(".v")?;
    let (version, rest) = rest.split_once('.')?;
    let midnight = date.parse::<Date>().ok()?.at(0, 0, 0, 0);
    let day = Offset::UTC.to_timestamp(midnight).ok()?.as_second();
    let kind = match (version.parse().ok()?, rest) {
        _ if rest.ends_with(".new") => Kind::Temporary,
        _ if rest.contains(DAMAGED) => Kind::SetAside,
        (1..=VERSION, "json") => Kind::Readable,
        (version, _) if version > VERSION => Kind::Newer(version),
        _ => return None,
    };
    Some((day.try_into().ok()?, kind))
}

fn read(path: &Path) -> Result<Hours, ReadError> {
    #[derive(Deserialize)]
    struct Versioned {
        version: u32,
    }
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(FILE_BYTES_MAX);
    file.read_to_end(&mut bytes)?;
    match serde_json::from_slice::<Versioned>(&bytes)?.version {
        1..=VERSION => Ok(serde_json::from_slice::<Day>(&bytes)?.hours),
        other => Err(ReadError::Version(other)),
    }
}
