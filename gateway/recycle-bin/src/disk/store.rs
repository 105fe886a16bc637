//! One cluster's directory. It outlives reloads.
//!
//! The directory is the only index, and a file has one writer. So two processes can share it while
//! one takes over from the other: each finds the other's files by scanning.

use std::collections::HashSet;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_core::runtime::clock;
use sluice_core::runtime::log_limit::may_warn;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::catalog::{Bounds, Catalog, Name};
use super::format::Lines;
use super::links::{Link, Links, Phase, Subject, Ticket};
use crate::error::SaveError;
use crate::object::{DEFINITIONS, NAMESPACES};
use crate::recent::Key;
use crate::scope::Class;

/// The longest that a deletion waits for one step on the disk.
pub(super) const DISK_TIMEOUT: Duration = Duration::from_secs(5);

/// Blocked threads. The garbage collector has 20 workers, whose syncs then share a journal commit.
const THREADS_MAX: usize = 32;

/// No deletion takes this long to write, so an older file without an end was left by a crash.
const ABANDONED_AFTER: Duration = Duration::from_secs(10 * 60);

/// Cascades of another process's deletions are joined to them if they are at most this old.
const RELINK_FOR: Duration = Duration::from_secs(10 * 60);

/// File systems round their times by less than this, so any later change gets another time.
const SETTLED_AFTER: Duration = Duration::from_secs(2);

/// The files of one cluster's recycle bin.
pub struct Store {
    pub(super) directory: PathBuf,
    pub(crate) index: Mutex<Index>,
    pub(crate) links: Mutex<Links>,
    pub(crate) saved_objects: AtomicU64,
    threads: Arc<Semaphore>,
    /// Steps that timed out and still run. While there is one, nothing else waits for the disk.
    overdue: Arc<AtomicUsize>,
    scanned: tokio::sync::Mutex<Option<LastScan>>,
}

/// When the last scan of the directory ended, and how long it took.
#[derive(Clone, Copy)]
struct LastScan {
    ended: Instant,
    took: Duration,
    /// The directory's state, if another scan would find nothing new for as long as that lasts.
    settled: Option<Stamp>,
}

/// Changes when a file of a directory is added or removed. Unlike the time of modification, no
/// program can set it back.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    changed: Duration,
}

impl Stamp {
    fn of(directory: &Path) -> Option<Self> {
        let metadata = std::fs::metadata(directory).ok()?;
        let seconds = metadata.ctime().try_into().ok()?;
        Some(Stamp {
            inode: metadata.ino(),
            changed: Duration::new(seconds, metadata.ctime_nsec().try_into().ok()?),
        })
    }
}

pub(crate) struct Index {
    pub(crate) catalog: Catalog,
    /// Files that a scan must not add: they are being written, or wait to be removed.
    pub(super) hidden: HashSet<Name>,
    trash: Vec<Name>,
}

impl Index {
    pub(super) fn discard(&mut self, name: Name) {
        self.catalog.remove(name);
        self.hidden.insert(name);
        self.trash.push(name);
    }

    pub(super) fn trim(&mut self, now: Duration) {
        for name in self.catalog.trim(now) {
            self.discard(name);
        }
    }
}

impl Store {
    /// The store of `cluster` under `state_dir`. Touches no file.
    #[must_use]
    pub fn new(state_dir: &Path, cluster: &str) -> Arc<Self> {
        Arc::new(Store {
            directory: Store::parent_directory(state_dir).join(cluster),
            index: Mutex::new(Index {
                catalog: Catalog::new(Bounds::new(Duration::MAX, u64::MAX)),
                hidden: HashSet::new(),
                trash: Vec::new(),
            }),
            links: Mutex::new(Links::new()),
            saved_objects: AtomicU64::new(0),
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
            overdue: Arc::default(),
            scanned: tokio::sync::Mutex::default(),
        })
    }

    /// The directory in which each cluster has its own.
    #[must_use]
    pub fn parent_directory(state_dir: &Path) -> PathBuf {
        state_dir.join("bin")
    }

    pub(crate) fn set_bounds(&self, bounds: Bounds) {
        self.index.lock().catalog.bounds = bounds;
    }

    pub(crate) fn path(&self, name: Name) -> PathBuf {
        self.directory.join(name.to_string())
    }

    /// Runs a blocking step, and stops waiting for it after `timeout`.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        timeout: Duration,
        step: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, SaveError> {
        if self.overdue.load(Relaxed) > 0 {
            return Err(SaveError::SlowDisk);
        }
        let deadline = Instant::now() + timeout;
        let Ok(Ok(permit)) = timeout_at(deadline, Arc::clone(&self.threads).acquire_owned()).await
        else {
            return Err(SaveError::SlowDisk);
        };
        let mut task = tokio::task::spawn_blocking(move || {
            // A blocked thread cannot be cancelled, so it keeps its permit beyond the timeout.
            let _permit = permit;
            step()
        });
        let Ok(result) = timeout_at(deadline, &mut task).await else {
            let overdue = Arc::clone(&self.overdue);
            overdue.fetch_add(1, Relaxed);
            tokio::spawn(async move {
                drop(task.await);
                overdue.fetch_sub(1, Relaxed);
            });
            return Err(SaveError::SlowDisk);
        };
        let result = result.unwrap_or_else(|_| Err(ErrorKind::Interrupted.into()));
        result.map_err(|error| SaveError::Disk(error.kind()))
    }

    /// Takes back a deletion that turned out not to have happened.
    pub(crate) fn retract(&self, name: Name, ticket: &Ticket) {
        *ticket.phase.lock() = Phase::Discarded;
        self.index.lock().discard(name);
    }

    /// Removes the files that were discarded or evicted. What fails is found by a later scan.
    pub(crate) async fn sweep(self: &Arc<Self>) {
        if self.index.lock().trash.is_empty() {
            return;
        }
        let store = Arc::clone(self);
        let step = move || {
            // In small portions, since a step that takes too long counts as a slow disk.
            for _ in 0..1000 {
                let Some(name) = store.index.lock().trash.pop() else {
                    break;
                };
                let _ = std::fs::remove_file(store.path(name));
                store.index.lock().hidden.remove(&name);
            }
            Ok(())
        };
        let _ = self.run(DISK_TIMEOUT, step).await;
    }

    /// Removes a batch from the disk now. Returns false if there is no such batch.
    pub(crate) async fn purge(self: &Arc<Self>, id: &str) -> io::Result<bool> {
        let names = self.index.lock().catalog.files(id);
        if names.is_empty() {
            return Ok(false);
        }
        let store = Arc::clone(self);
        let remove = move || {
            for name in names {
                match std::fs::remove_file(store.path(name)) {
                    Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                    _ => store.index.lock().catalog.remove(name),
                }
            }
            std::fs::File::open(&store.directory)?.sync_all()
        };
        tokio::task::spawn_blocking(remove).await??;
        Ok(true)
    }

    /// Applies the bounds.
    pub(crate) async fn trim(self: &Arc<Self>, now: Duration) {
        self.links.lock().expire(now);
        self.index.lock().trim(now);
        self.sweep().await;
    }

    /// Scans the directory, unless it is unchanged or that would take more than one part in `rest`
    /// of the time. With zero, it always does.
    pub(crate) async fn refresh(self: &Arc<Self>, rest: u32) -> io::Result<()> {
        let mut scanned = self.scanned.lock().await;
        if scanned.is_some_and(|last| last.ended.elapsed() < last.took * rest) {
            return Ok(());
        }
        let store = Arc::clone(self);
        let settled = scanned.and_then(|last| last.settled).filter(|_| rest > 0);
        let scan = move || store.scan(settled, clock::wall());
        let (took, settled) = tokio::task::spawn_blocking(scan).await??;
        *scanned = Some(LastScan {
            ended: Instant::now(),
            took,
            settled,
        });
        Ok(())
    }

    /// Returns how long it took to compare the directory with the catalog, and the next `settled`.
    fn scan(&self, settled: Option<Stamp>, now: Duration) -> io::Result<(Duration, Option<Stamp>)> {
        let stamp = Stamp::of(&self.directory);
        if stamp.is_some() && stamp == settled {
            return Ok((Duration::ZERO, settled));
        }
        let started = clock::now();
        // The catalog is read before the directory, so that a deletion that is saved during the
        // scan does not count as gone.
        let mut gone: HashSet<Name> = self.index.lock().catalog.names().collect();
        let entries = match std::fs::read_dir(&self.directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            entries => Some(entries?),
        };
        let mut new = Vec::new();
        for entry in entries.into_iter().flatten() {
            let name = entry?.file_name().to_str().and_then(Name::parse);
            new.extend(name.filter(|it| !gone.remove(it)));
        }
        for name in gone {
            self.index.lock().catalog.remove(name);
        }
        let took = clock::now().duration_since(started);
        // A file that is not listed can still be completed, which does not change the directory.
        let settled = stamp.filter(|it| new.is_empty() && it.changed + SETTLED_AFTER < now);
        for name in new {
            let index = self.index.lock();
            let is_known = index.hidden.contains(&name) || index.catalog.contains(name);
            drop(index);
            if !is_known && let Err(error) = self.load(name) {
                self.unreadable(name, &error);
            }
        }
        Ok((took, settled))
    }

    fn load(&self, name: Name) -> io::Result<()> {
        let path = self.path(name);
        let (header, mut lines) = Lines::open(&path)?;
        let length = std::fs::metadata(&path)?.len();
        let summary = lines.summary(length)?;
        self.index
            .lock()
            .catalog
            .insert(name, &header, summary, length);
        let time = Duration::from_micros(header.unix_micros);
        let now = clock::wall();
        if now.saturating_sub(time) > RELINK_FOR {
            return Ok(());
        }
        let origin = &header.origin;
        let class = header.class;
        if Class::of(&origin.user) == class {
            self.links.lock().touch(origin, name.batch, time, now);
        }
        let mut link = Link {
            ticket: Ticket::new(name.batch, class, Phase::Saved),
            version: Key::of(()),
            is_content: false,
        };
        while let Ok(Some(entry)) = lines.entry() {
            let id = (&*entry.group, &*entry.resource);
            let mut links = self.links.lock();
            if !entry.uid.is_empty() {
                links.insert(Subject::Uid(&entry.uid), link.clone(), now);
            }
            if id == NAMESPACES {
                links.insert(Subject::Namespace(&entry.name), link.clone(), now);
            }
            link.is_content |= matches!(id, NAMESPACES | DEFINITIONS);
        }
        Ok(())
    }

    /// Removes what a crash left. Anything else stays for `keepFor`, since it may become readable.
    fn unreadable(&self, name: Name, error: &io::Error) {
        let path = self.path(name);
        let modified = std::fs::metadata(&path).and_then(|it| it.modified());
        let Some(age) = modified.ok().and_then(|it| it.elapsed().ok()) else {
            return;
        };
        let is_incomplete = error.kind() == ErrorKind::InvalidData;
        let keep_for = self.index.lock().catalog.bounds.keep_for();
        if age > ABANDONED_AFTER && (is_incomplete || age > keep_for) {
            if may_warn() {
                tracing::warn!(file = %path.display(), "removing a file of the recycle bin: {error}");
            }
            self.index.lock().discard(name);
        } else if !is_incomplete {
            tracing::debug!(file = %path.display(), "skipping a file of the recycle bin: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quiet_directory_whose_files_are_all_listed_is_not_scanned_again() {
        let state = tempfile::tempdir().unwrap();
        let store = Store::new(state.path(), "main");
        let settled = |now| store.scan(None, now).unwrap().1;
        let later = clock::wall() + Duration::from_secs(60);
        assert!(settled(later).is_none());
        std::fs::create_dir_all(&store.directory).unwrap();
        let stamp = Stamp::of(&store.directory).unwrap();
        assert!(settled(stamp.changed).is_none());
        assert!(settled(later) == Some(stamp));

        let unfinished = store.directory.join("00000000aa-0000000001.jsonl");
        std::fs::write(unfinished, "").unwrap();
        assert!(settled(later).is_none());
        // With the current stamp, the file is not even seen.
        let current = Stamp::of(&store.directory);
        assert!(store.scan(current, later).unwrap().1 == current);
    }

    #[tokio::test]
    async fn nothing_waits_for_a_stuck_disk_until_it_responds_again() {
        let store = Store::new(Path::new("unused"), "main");
        let (release, stuck) = std::sync::mpsc::channel::<()>();
        let step = move || stuck.recv().map_err(io::Error::other);
        let first = store.run(Duration::from_millis(10), step).await;
        assert!(matches!(first, Err(SaveError::SlowDisk)));
        let next = || store.run(Duration::from_secs(3600), || Ok(()));
        assert!(matches!(next().await, Err(SaveError::SlowDisk)));
        release.send(()).unwrap();
        let recovery = async {
            while next().await.is_err() {
                tokio::task::yield_now().await;
            }
        };
        let limit = Duration::from_secs(60);
        tokio::time::timeout(limit, recovery).await.unwrap();
    }
}
