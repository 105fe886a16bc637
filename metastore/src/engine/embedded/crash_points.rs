//! Wraps a directory so that tests can kill the process at any change to it (see
//! [`crate::faults::die_at`]). Requires the `injected-faults` feature.
//!
//! A crash point is named after the file's current name: a write to `segment.tmp` is a change of
//! `new-segment`, and after the rename a write to the same handle is a change of `segment`.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::files::{File, Files, Lock};
use super::{checkpoint, import, lock, segment, spare};
use crate::faults::{changing, is_ahead};

/// A directory that reports each change as a crash point.
pub(super) struct CrashPointFiles {
    files: Arc<dyn Files>,
    /// The kind of each named file.
    kinds: Mutex<BTreeMap<String, Kind>>,
}

/// A file's name in crash points, shared by all its open handles.
type Kind = Arc<Mutex<&'static str>>;

fn kind_of(name: &str) -> &'static str {
    match name {
        "" => "names",
        lock::NAME => "lock",
        import::UNFINISHED => "marker",
        checkpoint::TEMPORARY => "new-checkpoint",
        spare::TEMPORARY => "new-segment",
        spare::SPARE_TEMPORARY => "new-spare",
        spare::RESERVE => "reserve",
        _ if segment::sequence(name).is_some() => "segment",
        _ if checkpoint::revision(name).is_some() => "checkpoint",
        _ => "spare",
    }
}

/// Runs `act` between a "before" and an "after" crash point.
fn with_crash_points<T>(
    change: &str,
    file: &str,
    act: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    changing(change, file, "before");
    let done = act()?;
    changing(change, file, "after");
    Ok(done)
}

impl CrashPointFiles {
    pub(super) fn over(files: Arc<dyn Files>) -> Self {
        CrashPointFiles {
            files,
            kinds: Mutex::default(),
        }
    }

    fn kind(&self, name: &str) -> Kind {
        let mut kinds = self.kinds.lock();
        let new = || Arc::new(Mutex::new(kind_of(name)));
        Arc::clone(kinds.entry(name.to_owned()).or_insert_with(new))
    }
}

impl Files for CrashPointFiles {
    fn place(&self) -> &Path {
        self.files.place()
    }

    fn free_bytes(&self) -> Option<u64> {
        self.files.free_bytes()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.files.list()
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        let file = self.files.open(name)?;
        let kind = self.kind(name);
        Ok(Box::new(CrashPointFile { file, kind }))
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        // A segment is recycled only if a spare is missing, so to reach that point, create none.
        let is_spare = name == spare::SPARE_TEMPORARY && self.files.open(spare::RESERVE).is_ok();
        if is_spare && is_ahead("rename segment") {
            return Err(io::ErrorKind::Other.into());
        }
        let file = with_crash_points("create", kind_of(name), || self.files.create(name))?;
        // This is a new file, so it must not share the kind of the old one's handles.
        self.kinds.lock().remove(name);
        let kind = self.kind(name);
        Ok(Box::new(CrashPointFile { file, kind }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        with_crash_points("rename", kind_of(from), || self.files.rename(from, to))?;
        let mut kinds = self.kinds.lock();
        if let Some(kind) = kinds.remove(from) {
            *kind.lock() = kind_of(to);
            kinds.insert(to.to_owned(), kind);
        }
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        with_crash_points("remove", kind_of(name), || self.files.remove(name))?;
        self.kinds.lock().remove(name);
        Ok(())
    }

    fn sync_names(&self) -> io::Result<()> {
        with_crash_points("sync", kind_of(""), || self.files.sync_names())
    }

    fn lock(&self, name: &str) -> io::Result<Option<Box<dyn Lock>>> {
        let lock = with_crash_points("lock", kind_of(name), || self.files.lock(name))?;
        let kind = self.kind(name);
        Ok(lock.map(|file| Box::new(CrashPointFile { file, kind }) as Box<dyn Lock>))
    }

    fn salt(&self) -> u32 {
        self.files.salt()
    }
}

/// A file that reports each change as a crash point.
struct CrashPointFile<F: ?Sized> {
    kind: Kind,
    file: Box<F>,
}

impl<F: File + ?Sized> CrashPointFile<F> {
    fn with_crash_points<T>(
        &self,
        change: &str,
        act: impl FnOnce(&F) -> io::Result<T>,
    ) -> io::Result<T> {
        let kind = *self.kind.lock();
        with_crash_points(change, kind, || act(&self.file))
    }
}

impl<F: File + ?Sized> File for CrashPointFile<F> {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let kind = *self.kind.lock();
        self.with_crash_points("write", |file| {
            let (first, rest) = bytes.split_at(bytes.len() / 2);
            file.write_at(first, offset)?;
            changing("write", kind, "half");
            file.write_at(rest, offset + first.len() as u64)
        })
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        self.with_crash_points("reserve", |file| file.reserve(bytes))
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.with_crash_points("truncate", |file| file.truncate(bytes))
    }

    fn sync(&self) -> io::Result<()> {
        self.with_crash_points("sync", File::sync)
    }

    fn has_link(&self) -> io::Result<bool> {
        self.file.has_link()
    }
}

impl<F: Lock + ?Sized> Lock for CrashPointFile<F> {
    fn is_current(&self) -> io::Result<bool> {
        self.file.is_current()
    }
}
