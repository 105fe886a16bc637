//! Watches the file system for events that may mean a configuration change. The reload decides
//! whether anything has changed.
//!
//! It watches directories instead of files, because a watch on a file ends when another is renamed
//! over it, and a mounted ConfigMap is updated by swapping a symbolic link. Events are unreliable
//! (queues overflow, network file systems send none, directories get replaced), so the caller must
//! also poll.

use std::path::Path;
use std::sync::Arc;

use notify::{RecursiveMode, Watcher as _};
use tokio::sync::Notify;

/// The most directories to watch; the rest are only polled. It covers dozens of clusters with a
/// certificate directory each, and is far below the system's limit on watches.
const DIRECTORIES_MAX: usize = 128;

/// A set of watched directories. Dropping it stops the watches.
pub(super) struct DirectoryWatch {
    watcher: Option<notify::RecommendedWatcher>,
    changed: Arc<Notify>,
}

impl DirectoryWatch {
    /// Creates an empty set that will notify `changed` of events.
    pub(super) fn new(changed: Arc<Notify>) -> Self {
        DirectoryWatch {
            watcher: None,
            changed,
        }
    }

    /// Acts as if a watched file had changed.
    pub(super) fn report_change(&self) {
        self.changed.notify_one();
    }

    /// Watches `dir` and the directories of `files`. All watches are recreated, because a directory
    /// that was replaced has lost its watch. Blocking.
    pub(super) fn watch_directories<'a>(
        &mut self,
        dir: Option<&'a Path>,
        files: impl Iterator<Item = &'a Path>,
    ) {
        // If the rules directory is a symbolic link, a swap shows only in its parent.
        let rules_dirs = dir.into_iter().chain(dir.and_then(Path::parent));
        let mut directories: Vec<&Path> = Vec::new();
        for directory in rules_dirs.chain(files.filter_map(Path::parent)) {
            if !directories.contains(&directory) && directories.len() < DIRECTORIES_MAX {
                directories.push(directory);
            }
        }
        let changed = Arc::clone(&self.changed);
        let created = notify::recommended_watcher(move |event: notify::Result<notify::Event>| {
            // Ignore access events, or each reload would trigger the next.
            if !matches!(&event, Ok(event) if event.kind.is_access()) {
                changed.notify_one();
            }
        });
        let mut watcher = match created {
            Ok(watcher) => watcher,
            Err(error) => {
                tracing::warn!(%error, "cannot watch files; polling instead");
                return;
            }
        };
        for directory in directories {
            // An empty path is the working directory.
            let path = if directory.as_os_str().is_empty() {
                Path::new(".")
            } else {
                directory
            };
            if let Err(error) = watcher.watch(path, RecursiveMode::NonRecursive) {
                tracing::debug!(folder = %path.display(), %error, "cannot watch this path; polling instead");
            }
        }
        // Drop the old watcher only now, so that no event is missed in between.
        self.watcher = Some(watcher);
    }
}
