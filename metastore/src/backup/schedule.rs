//! Saves snapshots to a directory on a schedule, and removes the oldest.
//!
//! The next snapshot is due one interval after the newest file, so restarts neither skip nor repeat
//! one. Old files are removed only after the new one is complete. A failure is logged, counted and
//! retried, and does not affect the store.
//!
//! Free space is checked first. On the store's own file system, some is left for the store.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use tokio_util::sync::CancellationToken;

use super::file::{PART, PartFile};
use super::take::Snapshot;
use crate::{Error, Store, private};

/// The delay before a failed snapshot is retried, unless the interval is shorter.
const RETRY: Duration = Duration::from_secs(60);
/// Space left free on the store's file system: enough log for minutes of heavy writing.
const RESERVE_BYTES: u64 = 512 << 20;
const PREFIX: &str = "sluice-";
const SUFFIX: &str = ".db";

/// Where and how often snapshots are saved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// The directory, created if missing. It should be on another disk than the store.
    pub dir: PathBuf,
    /// The time between snapshots.
    pub interval: Duration,
    /// How many snapshots to keep, at least one.
    pub keep: usize,
    /// The store's data directory, whose file system must not be filled up.
    pub data_dir: PathBuf,
}

/// Saves snapshots until `stop` is cancelled, which also aborts one in progress.
pub async fn run(store: Store, schedule: Schedule, stop: CancellationToken) {
    let mut wait = until_due(&schedule, SystemTime::now());
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            () = tokio::time::sleep(wait) => {}
        }
        let task_store = store.clone();
        let task_schedule = schedule.clone();
        let task_stop = stop.clone();
        let taken =
            tokio::task::spawn_blocking(move || take(&task_store, &task_schedule, &task_stop));
        let taken = taken.await.unwrap_or_else(|lost| {
            Err(Error::Stopped {
                reason: lost.to_string(),
            })
        });
        if stop.is_cancelled() {
            return;
        }
        let counters = &store.shared().counters;
        *counters.snapshot_error.lock() = taken.as_ref().err().map(ToString::to_string);
        match taken {
            Ok(file) => {
                counters.snapshots.fetch_add(1, Ordering::Relaxed);
                let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
                let seconds = now.map_or(0, |since| since.as_secs());
                counters.snapshot_at.store(seconds, Ordering::Relaxed);
                tracing::info!(file = %file.display(), "a snapshot was saved");
                wait = schedule.interval;
            }
            Err(error) => {
                counters.snapshots_failed.fetch_add(1, Ordering::Relaxed);
                wait = RETRY.min(schedule.interval);
                tracing::warn!(%error, again_in = ?wait, "a snapshot was not saved");
            }
        }
    }
}

/// How long until the next one is due.
fn until_due(schedule: &Schedule, now: SystemTime) -> Duration {
    let kept = list_snapshots(&schedule.dir).unwrap_or_default();
    let Some(newest) = kept.last() else {
        return Duration::ZERO;
    };
    let written = fs::metadata(newest).and_then(|file| file.modified());
    let Ok(written) = written else {
        return Duration::ZERO;
    };
    // If the clock went back, wait one interval at most.
    let since = now.duration_since(written).unwrap_or_default();
    schedule.interval.saturating_sub(since)
}

/// Saves a snapshot, then removes the oldest ones.
fn take(store: &Store, schedule: &Schedule, stop: &CancellationToken) -> Result<PathBuf, Error> {
    let Schedule {
        dir,
        interval: _,
        keep,
        data_dir,
    } = schedule;
    private::make_folder(dir).map_err(|source| failed("make", dir, source))?;
    remove_parts(dir)?;
    let snapshot = Snapshot::take(store)?;
    let shared = store.shared();
    // Room for a checkpoint, and as much for the history and log that build up before it.
    let room = |_| 2 * shared.view().checkpoint_bytes();
    let room = shared.engine.disk_space().map_or(0, room);
    check_free_space(dir, data_dir, snapshot.bytes(), room)?;
    let path = dir.join(name(SystemTime::now(), snapshot.revision().get()));
    let mut file = PartFile::create(&path)?;
    snapshot.write(&mut |piece, _left| {
        if stop.is_cancelled() {
            return Err(Error::Stopped {
                reason: "the server is shutting down".to_owned(),
            });
        }
        file.write(&piece)
    })?;
    file.finish()?;
    let mut kept = list_snapshots(dir)?;
    // Files that sort after the new one were named by a clock that ran ahead. Remove them first.
    let ahead = kept.iter().filter(|other| **other > path).count();
    kept.rotate_right(ahead);
    let excess = kept.len().saturating_sub((*keep).max(1));
    for old in kept.iter().take(excess) {
        fs::remove_file(old).map_err(|source| failed("remove", old, source))?;
    }
    Ok(path)
}

/// Fails if the snapshot would not fit, or would leave the store too little space.
fn check_free_space(dir: &Path, data_dir: &Path, bytes: u64, room: u64) -> Result<(), Error> {
    let file_system =
        rustix::fs::statvfs(dir).map_err(|errno| failed("inspect", dir, errno.into()))?;
    let free = file_system.f_bavail.saturating_mul(file_system.f_frsize);
    let device = |path: &Path| fs::metadata(path).map(|it| it.dev()).ok();
    let is_shared = device(dir).is_some() && device(dir) == device(data_dir);
    let reserve = if is_shared { RESERVE_BYTES + room } else { 0 };
    if free >= bytes.saturating_add(reserve) {
        return Ok(());
    }
    let what = if is_shared {
        format!(
            "{bytes} bytes are needed and {reserve} more are reserved for the store, {free} are free: free up space, or name a directory on another disk"
        )
    } else {
        format!("{bytes} bytes are needed, {free} are free: free up space")
    };
    Err(failed("save a snapshot in", dir, io::Error::other(what)))
}

/// Lists the scheduled snapshots in a directory, oldest first.
fn list_snapshots(dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let mut found = Vec::new();
    let entries = fs::read_dir(dir).map_err(|source| failed("read", dir, source))?;
    for entry in entries {
        let entry = entry.map_err(|source| failed("read", dir, source))?;
        if is_snapshot_name(&entry.file_name().to_string_lossy()) {
            found.push(entry.path());
        }
    }
    found.sort_unstable();
    Ok(found)
}

/// Removes unfinished files left by a killed process.
fn remove_parts(dir: &Path) -> Result<(), Error> {
    let entries = fs::read_dir(dir).map_err(|source| failed("read", dir, source))?;
    for entry in entries.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.strip_suffix(PART).is_some_and(is_snapshot_name) {
            let path = entry.path();
            fs::remove_file(&path).map_err(|source| failed("remove", &path, source))?;
        }
    }
    Ok(())
}

/// Returns a name like `sluice-20261130T061500Z-r4711.db`, which sorts by time.
fn name(now: SystemTime, revision: u64) -> String {
    let now = Timestamp::try_from(now.max(SystemTime::UNIX_EPOCH)).unwrap_or(Timestamp::MAX);
    let time = now.strftime("%Y%m%dT%H%M%SZ");
    format!("{PREFIX}{time}-r{revision}{SUFFIX}")
}

fn is_snapshot_name(name: &str) -> bool {
    let inner = name
        .strip_prefix(PREFIX)
        .and_then(|it| it.strip_suffix(SUFFIX));
    let Some((time, revision)) = inner.and_then(|inner| inner.split_once("Z-r")) else {
        return false;
    };
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_time = |(day, clock): (&str, &str)| {
        day.len() == 8 && clock.len() == 6 && digits(day) && digits(clock)
    };
    time.split_once('T').is_some_and(is_time) && digits(revision)
}

fn failed(action: &str, path: &Path, source: io::Error) -> Error {
    Error::Io {
        action: format!("cannot {action} {}", path.display()),
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_sort_by_time_and_exclude_other_files() {
        let at = |seconds| name(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds), 9);
        assert_eq!(at(0), "sluice-19700101T000000Z-r9.db");
        assert_eq!(at(951_827_696), "sluice-20000229T123456Z-r9.db");
        assert_eq!(at(1_796_083_199), "sluice-20261130T235959Z-r9.db");
        assert_eq!(at(1_798_761_600), "sluice-20270101T000000Z-r9.db");
        for seconds in (0..4_000_000_000).step_by(40_000_003) {
            assert!(is_snapshot_name(&at(seconds)));
            assert!(at(seconds) < at(seconds + 1));
        }
        for other in [
            "sluice-20270101T000000Z-r9.db.part",
            "sluice-20270101T000000Z-r.db",
            "sluice-2027010T0000000Z-r9.db",
            "sluice-.db",
            "etcd.db",
        ] {
            assert!(!is_snapshot_name(other), "{other}");
        }
    }

    #[test]
    fn snapshot_requires_free_space() {
        let dir = tempfile::tempdir().unwrap();
        check_free_space(dir.path(), Path::new("/proc"), 1, 1 << 62).unwrap();
        let failure = check_free_space(dir.path(), Path::new("/proc"), u64::MAX, 0).unwrap_err();
        assert!(
            failure.to_string().contains("are free: free up space"),
            "{failure}"
        );
        let failure = check_free_space(dir.path(), dir.path(), 1, 1 << 62).unwrap_err();
        assert!(failure.to_string().contains("another disk"), "{failure}");
    }
}
