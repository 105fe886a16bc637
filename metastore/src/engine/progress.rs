//! Counts what this process has read to load its stores, which tells a slow start from a stuck one.

use std::sync::atomic::{AtomicU64, Ordering};

static LOADED_BYTES: AtomicU64 = AtomicU64::new(0);

/// The bytes of checkpoints and logs read so far.
pub fn loaded_bytes() -> u64 {
    LOADED_BYTES.load(Ordering::Relaxed)
}

pub(crate) fn add(bytes: usize) {
    LOADED_BYTES.fetch_add(bytes as u64, Ordering::Relaxed);
}
