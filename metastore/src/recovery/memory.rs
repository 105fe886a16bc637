//! Counts the memory of a state that a replica is loading.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Adds a loader's memory to that of its store until it is dropped.
pub(crate) struct LoadingMemory {
    total: Arc<AtomicU64>,
    own: u64,
}

impl LoadingMemory {
    pub(crate) fn new(total: Arc<AtomicU64>) -> Self {
        LoadingMemory { total, own: 0 }
    }

    pub(crate) fn set(&mut self, bytes: u64) {
        // The addition wraps around too, so this also lowers the total in a single step.
        let change = bytes.wrapping_sub(self.own);
        self.total.fetch_add(change, Ordering::Release);
        self.own = bytes;
    }
}

impl Drop for LoadingMemory {
    fn drop(&mut self) {
        self.set(0);
    }
}
