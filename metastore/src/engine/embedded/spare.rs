//! Prepares zero-filled, synced segments, so that the log thread does not wait for allocation.
//!
//! A thread maintains [`super::EmbeddedOptions::spares`] of them, and a trim recycles old segments
//! as spares. If none is ready, the log creates its own. Recovery removes all spares.
//!
//! The *reserve* is a smaller segment that survives restarts, for deletes on a full disk. When a
//! segment does not fit, the engine becomes *short* of space, and the store sends only requests
//! that free some. The thread then checks every second whether a reserve and a segment fit again.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::files::{Files, fill_with_zeros};
use super::{checkpoint, segment};

/// The temporary name of a segment that the log creates itself.
pub(super) const TEMPORARY: &str = "segment.tmp";
pub(super) const SPARE_TEMPORARY: &str = "spare.tmp";
const PREFIX: &str = "spare-";
/// The segment kept for a full disk.
pub(super) const RESERVE: &str = "reserve";
/// How often a full disk is checked for free space.
const FREE_SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Whether this is a temporary file or a spare, which recovery removes.
pub(super) fn is_leftover(name: &str) -> bool {
    name.starts_with(PREFIX) || [TEMPORARY, SPARE_TEMPORARY, checkpoint::TEMPORARY].contains(&name)
}

/// The pool of spare segments.
#[derive(Debug)]
pub(super) struct Spares {
    state: Mutex<State>,
    changed: Condvar,
    /// Held by the thread while it touches files.
    busy: Mutex<()>,
    wanted: usize,
    segment_bytes: u64,
    /// The size of the reserve, or zero for none.
    pub(super) reserve_bytes: u64,
}

#[derive(Debug, Default)]
struct State {
    ready: Vec<String>,
    made: u64,
    is_requested: bool,
    is_stopped: bool,
    has_reserve: bool,
    /// A segment did not fit, and no space has been found since.
    is_disk_full: bool,
}

impl Spares {
    pub(super) fn new(wanted: usize, segment_bytes: u64, reserve_bytes: u64) -> Self {
        Spares {
            state: Mutex::default(),
            changed: Condvar::new(),
            busy: Mutex::default(),
            wanted,
            segment_bytes,
            reserve_bytes,
        }
    }

    /// Takes a spare if one is ready, and asks the thread for another.
    pub(super) fn take(&self) -> Option<String> {
        let mut state = self.state.lock();
        state.is_requested = true;
        self.changed.notify_one();
        state.ready.pop()
    }

    /// Returns a name for a new spare, if `bytes` is the segment size and another is needed.
    /// `coming` counts spares that have a name but were not added yet.
    pub(super) fn name_for(&self, bytes: u64, coming: usize) -> Option<String> {
        let mut state = self.state.lock();
        if bytes != self.segment_bytes || state.ready.len() + coming >= self.wanted {
            return None;
        }
        state.made += 1;
        Some(format!("{PREFIX}{}", state.made))
    }

    /// Adds a spare. Its name must be durable, and nothing may refer to its old contents.
    pub(super) fn add(&self, name: String) {
        self.state.lock().ready.push(name);
    }

    /// Asks the thread for the first spares.
    pub(super) fn request(&self) {
        self.state.lock().is_requested = true;
        self.changed.notify_one();
    }

    /// Whether the thread has anything to do.
    pub(super) fn needs_thread(&self) -> bool {
        self.wanted > 0 || self.reserve_bytes > 0
    }

    /// Adopts the reserve of an earlier process, if it has the right size.
    pub(super) fn find_reserve(&self, files: &dyn Files) {
        let bytes = files.open(RESERVE).and_then(|file| file.len());
        let has_right_size = bytes.is_ok_and(|bytes| bytes == self.reserve_bytes);
        self.state.lock().has_reserve = has_right_size && self.reserve_bytes > 0;
    }

    /// Whether the store should send only requests that free space.
    pub(super) fn is_disk_full(&self) -> bool {
        self.state.lock().is_disk_full
    }

    /// Records that a segment did not fit, and returns whether that was already known.
    pub(super) fn mark_short(&self) -> bool {
        if self.reserve_bytes == 0 {
            return false;
        }
        let mut state = self.state.lock();
        state.is_requested = true;
        self.changed.notify_one();
        std::mem::replace(&mut state.is_disk_full, true)
    }

    /// Claims the reserve, and returns whether there was one.
    pub(super) fn take_reserve(&self) -> bool {
        std::mem::take(&mut self.state.lock().has_reserve)
    }

    /// Stops the thread, and waits until it no longer touches any file.
    pub(super) fn stop(&self) {
        self.state.lock().is_stopped = true;
        self.changed.notify_one();
        drop(self.busy.lock());
    }

    /// The thread's loop, which creates spares on request until stopped.
    pub(super) fn run(self: &Arc<Self>, files: &dyn Files) {
        loop {
            let _busy = {
                let mut state = self.state.lock();
                while !state.is_stopped && !state.is_requested {
                    if state.is_disk_full {
                        state.is_requested = self
                            .changed
                            .wait_for(&mut state, FREE_SPACE_CHECK_INTERVAL)
                            .timed_out();
                    } else {
                        self.changed.wait(&mut state);
                    }
                }
                if state.is_stopped {
                    return;
                }
                state.is_requested = false;
                self.busy.lock()
            };
            // Read this first: a shortage that starts during this pass must not be cleared by it.
            let was_disk_full = self.is_disk_full();
            let reserve_exists = self.ensure_reserve(files);
            let spares_exist = self.make_spares(files);
            if was_disk_full && reserve_exists && spares_exist && self.segment_fits(files) {
                let mut state = self.state.lock();
                if std::mem::take(&mut state.is_disk_full) {
                    tracing::info!("there is space for log segments again");
                }
            }
        }
    }

    /// Creates the reserve if it is missing. Returns false if that fails.
    fn ensure_reserve(&self, files: &dyn Files) -> bool {
        if self.reserve_bytes == 0 || self.state.lock().has_reserve {
            return true;
        }
        let made = self.make(files, RESERVE, self.reserve_bytes);
        let mut state = self.state.lock();
        state.has_reserve = made.is_ok();
        if let Err(error) = made {
            // Stop puts now, before they use up the remaining space.
            state.is_disk_full = true;
            tracing::debug!(%error, "cannot reserve disk space");
            let _ = files.remove(SPARE_TEMPORARY);
        }
        state.has_reserve
    }

    /// Creates the missing spares. Returns false if that fails.
    fn make_spares(&self, files: &dyn Files) -> bool {
        while let Some(name) = self.name_for(self.segment_bytes, 0) {
            match self.make(files, &name, self.segment_bytes) {
                Ok(()) => self.add(name),
                Err(error) => {
                    // The log works without spares, only a little slower.
                    tracing::debug!(%error, "cannot create a spare segment");
                    let _ = files.remove(SPARE_TEMPORARY);
                    return false;
                }
            }
        }
        true
    }

    /// Whether a segment would fit. If spares are configured, the caller has just created them.
    fn segment_fits(&self, files: &dyn Files) -> bool {
        if self.wanted > 0 {
            return true;
        }
        let fits = files
            .create(SPARE_TEMPORARY)
            .and_then(|file| file.reserve(self.segment_bytes));
        // The file was only a probe. If this fails, the next recovery removes it.
        let _ = files.remove(SPARE_TEMPORARY);
        fits.is_ok()
    }

    fn make(&self, files: &dyn Files, name: &str, bytes: u64) -> io::Result<()> {
        let file = files.create(SPARE_TEMPORARY)?;
        file.reserve(bytes)?;
        fill_with_zeros(&*file, segment::FRAMES_AT, bytes)?;
        file.sync()?;
        files.rename(SPARE_TEMPORARY, name)?;
        files.sync_names()
    }
}
