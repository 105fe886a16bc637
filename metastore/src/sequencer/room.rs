//! Keeps room on the disk for a checkpoint, since nothing else frees the log. See `DESIGN.md`,
//! section 3.5.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Sequencer;
use crate::engine::DiskSpace;

/// One segment for the log's next allocation, and one that a checkpoint copies but cannot free.
const MARGIN_SEGMENTS: u64 = 2;
/// Room is kept only once this much was spare, since a start allocates two segments and the reserve.
const START_SEGMENTS: u64 = 3;
/// Some file systems free the space of removed files in the background.
const FREEING_TIME: Duration = Duration::from_secs(2);
/// How long a measurement is used, since other processes take and free space too.
pub(super) const ROOM_TICK: Duration = Duration::from_millis(100);

/// Whether the disk has room for a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Room {
    Unmeasured,
    /// There was none since the store opened, so there is none to keep.
    Missing,
    Enough,
    /// Writes wait for a sweep or a checkpoint that may restore it.
    Awaited,
    /// Puts are rejected.
    Exhausted,
}

impl Sequencer {
    /// Decides whether the next batch may start, and may have puts.
    pub(super) fn check_room(&mut self) {
        let has_grown = |disk: DiskSpace| {
            self.bytes_since_checkpoint > self.measured_log_bytes + disk.segment_bytes / 16
        };
        let is_stale = self.disk.is_none_or(has_grown) || self.measured_at.elapsed() >= ROOM_TICK;
        // A running checkpoint is using the room, so the earlier measurement stands.
        if !self.is_checkpointing && is_stale {
            self.measured_at = Instant::now();
            self.measured_log_bytes = self.bytes_since_checkpoint;
            self.disk = self.shared.engine.disk_space();
        }
        let room = self.disk.map_or(Room::Unmeasured, |it| self.room_on(it));
        let has_none = room == Room::Missing && self.spare_disk_bytes() == 0;
        let opened_without_room = &self.shared.opened_without_room;
        opened_without_room.store(has_none, Ordering::Relaxed);
        if std::mem::replace(&mut self.room, room) == room {
            return;
        }
        let is_exhausted = room == Room::Exhausted;
        let lacks_room = &self.shared.lacks_room;
        lacks_room.store(is_exhausted, Ordering::Relaxed);
        if is_exhausted || room == Room::Missing {
            tracing::warn!(
                free_bytes = self.disk.map(|disk| disk.free_bytes),
                checkpoint_bytes = self.state.checkpoint_bytes(),
                rejects_puts = is_exhausted,
                "the disk is short of room for a checkpoint: free up space, or delete and compact"
            );
        }
    }

    fn room_on(&self, disk: DiskSpace) -> Room {
        let spare = self.spare_disk_bytes();
        let is_tight = spare < START_SEGMENTS * disk.segment_bytes;
        match self.room {
            Room::Unmeasured | Room::Missing if is_tight => Room::Missing,
            _ if spare > 0 => Room::Enough,
            // Once puts are rejected, writes do not go back to waiting. Only spare bytes end that
            // state.
            room if room != Room::Exhausted && self.may_regain_room() => Room::Awaited,
            _ => Room::Exhausted,
        }
    }

    fn may_regain_room(&self) -> bool {
        let is_recent = |at: Instant| at.elapsed() < FREEING_TIME;
        let is_freeing = self.is_checkpointing || self.checkpointed_at.is_some_and(is_recent);
        self.closing.is_none()
            && self.shared.counters.checkpoint_error.lock().is_none()
            && (is_freeing || self.has_sweep() || self.disk_needs_checkpoint())
    }

    /// The free bytes beyond the room for a checkpoint.
    pub(super) fn spare_disk_bytes(&self) -> u64 {
        self.disk.map_or(u64::MAX, |disk| {
            let mut needed = self.state.checkpoint_bytes() + MARGIN_SEGMENTS * disk.segment_bytes;
            if self.is_checkpointing {
                // The disk is not measured during a checkpoint, so count the log written since its
                // start.
                needed += self.bytes_since_checkpoint;
            }
            disk.free_bytes.saturating_sub(needed)
        })
    }

    /// Whether a checkpoint is worth trying, since one that does not fit fills the disk for everyone.
    /// The estimate is generous, so it counts only after a failure.
    pub(super) fn checkpoint_may_fit(&self) -> bool {
        let bytes = if self.shared.counters.checkpoint_error.lock().is_some() {
            self.state.checkpoint_bytes()
        } else {
            self.state.bytes
        };
        self.disk.is_none_or(|disk| bytes <= disk.free_bytes)
    }

    /// Whether a checkpoint fits, and would free more than the spare bytes that are left.
    pub(super) fn disk_needs_checkpoint(&self) -> bool {
        let Some(disk) = self.disk else { return false };
        // The size is an estimate, which must not cause one checkpoint after another.
        let has_changed = self.has_swept_since_checkpoint
            || self.bytes_since_checkpoint >= disk.segment_bytes
            || self.checkpointed_at.is_none();
        let freed = self.shared.engine.size().saturating_sub(self.state.bytes);
        freed > self.spare_disk_bytes().max(disk.segment_bytes)
            && self.state.checkpoint_bytes() <= disk.free_bytes
            && has_changed
            && !self.has_sweep()
    }
}
