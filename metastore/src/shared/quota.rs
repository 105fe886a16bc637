//! The quota: how much puts may still add, and when the store counts as full.
//!
//! A put that is larger than the free space is rejected, while smaller puts, deletes and compaction
//! continue. Its size is remembered until it would fit, so the alarm is raised even though other
//! puts succeed, and clears without an operator.
//!
//! Data counts once it is synced. The quota can be exceeded by the batches in flight, and by
//! deletes, compactions and their claims, which must be written before they free space.

use std::sync::atomic::Ordering;

use super::Shared;

/// The store is nearly full when an eighth of the quota is left, which leaves time to compact.
const NEAR_SHARE: u64 = 8;

impl Shared {
    pub(crate) fn is_disk_full(&self) -> bool {
        self.engine.is_short() || self.lacks_room.load(Ordering::Relaxed)
    }

    /// The bytes that puts may still add, or zero if the disk is full.
    pub(crate) fn free_bytes(&self) -> u64 {
        if self.is_disk_full() {
            return 0;
        }
        self.options.quota_bytes.saturating_sub(self.engine.size())
    }

    /// Returns the free bytes, and forgets the rejected put if it would fit now.
    pub(crate) fn refresh_free_bytes(&self) -> u64 {
        let free_bytes = self.free_bytes();
        if self.refused_bytes.load(Ordering::Relaxed) < free_bytes {
            // Only the sequencer raises this value, and it is the caller, so there is no race.
            self.refused_bytes.store(0, Ordering::Relaxed);
        }
        free_bytes
    }

    /// Whether `bytes` fit. If not, they are remembered, unless they exceed the whole quota and so
    /// can never fit.
    pub(crate) fn fits(&self, bytes: usize, free_bytes: u64) -> bool {
        let bytes = bytes as u64;
        let fits = bytes == 0 || bytes < free_bytes;
        if !fits && bytes < self.options.quota_bytes {
            self.refused_bytes.fetch_max(bytes, Ordering::Relaxed);
        }
        fits
    }

    /// Whether there is no free space, or too little for the largest rejected put.
    pub(crate) fn is_full(&self) -> bool {
        self.free_bytes() <= self.refused_bytes.load(Ordering::Relaxed)
    }

    /// Whether the store will soon be full.
    pub(crate) fn is_nearly_full(&self) -> bool {
        let near = self.options.quota_bytes / NEAR_SHARE;
        self.free_bytes() < near || self.is_full()
    }

    /// Forgets the rejected put, and returns whether the store was full only because of it.
    pub(crate) fn forget_refused(&self) -> bool {
        let free_bytes = self.free_bytes();
        self.refused_bytes.swap(0, Ordering::Relaxed) >= free_bytes && free_bytes > 0
    }
}
