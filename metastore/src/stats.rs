//! Statistics about a store, for metrics and operators.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::Revision;
use crate::engine::timings::SharedTimings;
use crate::state::State;

pub use crate::engine::timings::Timings;

/// What a key takes in the index and the change log; see `DESIGN.md`, section 6.
pub(crate) const KEY_OVERHEAD: u64 = 50;
/// What a version takes besides its value under a memory limit; see section 14.
const CELL_OVERHEAD: u64 = 300;
/// An allocator with four size classes per power of two adds about a tenth.
const ROUNDING_DIVISOR: u64 = 10;

/// How much a store holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreSize {
    /// Bytes on stable storage: log and checkpoints.
    pub on_disk: u64,
    /// Bytes of all versions that can still be read.
    pub in_use: u64,
}

/// A store's current state, and its counters since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// The newest visible revision.
    pub revision: Revision,
    /// The compact revision.
    pub compacted: Revision,
    /// Live keys.
    pub keys: u64,
    /// Leases held.
    pub leases: u64,
    /// Batches made durable.
    pub batches: u64,
    /// Requests that the sequencer has evaluated, including failed ones.
    pub requests: u64,
    /// Bytes of payload handed to the engine.
    pub log_bytes: u64,
    /// Appends whose outcome the engine did not know at first.
    pub uncertain: u64,
    /// Batches undone because the disk was full.
    pub undone: u64,
    /// Checkpoints completed.
    pub checkpoints: u64,
    /// Checkpoints that failed, which leaves the log longer than necessary.
    pub checkpoints_failed: u64,
    /// Snapshots saved on the schedule.
    pub snapshots: u64,
    /// Failed attempts to save a scheduled snapshot.
    pub snapshots_failed: u64,
    /// When the last one was saved, in seconds since 1970; zero for never.
    pub snapshot_at: u64,
    /// Bytes of records the event ring holds.
    pub ring_bytes: u64,
    /// The inbox capacity that pending writes use: one unit each, plus one per KiB.
    pub waiting: u64,
    /// Leases that expired.
    pub expired: u64,
    /// The time from sending a batch to the engine until it is visible.
    pub commits: Timings,
    /// Syncs of the engine's log.
    pub syncs: Timings,
    /// Bytes of values in memory. It is zero without a memory limit.
    pub resident_bytes: u64,
    /// Values evicted from memory.
    pub values_evicted: u64,
    /// Evicted values that were loaded again.
    pub values_loaded: u64,
}

/// The counters behind [`StoreStats`].
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) batches: AtomicU64,
    pub(crate) requests: AtomicU64,
    pub(crate) log_bytes: AtomicU64,
    pub(crate) uncertain: AtomicU64,
    pub(crate) undone: AtomicU64,
    pub(crate) checkpoints: AtomicU64,
    pub(crate) checkpoints_failed: AtomicU64,
    pub(crate) checkpoint_error: parking_lot::Mutex<Option<String>>,
    pub(crate) expired: AtomicU64,
    pub(crate) commits: SharedTimings,
    pub(crate) snapshots: AtomicU64,
    pub(crate) snapshots_failed: AtomicU64,
    pub(crate) snapshot_at: AtomicU64,
    pub(crate) snapshot_error: parking_lot::Mutex<Option<String>>,
}

impl Counters {
    pub(crate) fn read(&self, state: &State, ring_bytes: usize) -> StoreStats {
        let residence = state.residence.as_deref();
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        StoreStats {
            revision: state.revision,
            compacted: state.compact_revision,
            keys: state.index.count(b"", None, u64::MAX),
            leases: state.lease_count(),
            batches: get(&self.batches),
            requests: get(&self.requests),
            log_bytes: get(&self.log_bytes),
            uncertain: get(&self.uncertain),
            undone: get(&self.undone),
            checkpoints: get(&self.checkpoints),
            checkpoints_failed: get(&self.checkpoints_failed),
            snapshots: get(&self.snapshots),
            snapshots_failed: get(&self.snapshots_failed),
            snapshot_at: get(&self.snapshot_at),
            ring_bytes: ring_bytes as u64,
            expired: get(&self.expired),
            commits: self.commits.read(),
            resident_bytes: residence.map_or(0, |residence| residence.bytes() as u64),
            values_evicted: residence.map_or(0, |residence| get(&residence.evicted)),
            values_loaded: residence.map_or(0, |residence| get(&residence.loaded)),
            ..StoreStats::default()
        }
    }
}

/// Estimates the memory that `state` takes.
pub(crate) fn memory_bytes(state: &State) -> u64 {
    let (values, overhead) = match &state.residence {
        Some(residence) => {
            let cells = residence.cells.load(Ordering::Relaxed);
            (residence.bytes() as u64, cells * CELL_OVERHEAD)
        }
        None => {
            let keys = state.index.count(b"", None, u64::MAX);
            (state.bytes, keys * KEY_OVERHEAD)
        }
    };
    values + values / ROUNDING_DIVISOR + overhead
}

pub(crate) fn add(counter: &AtomicU64, count: usize) {
    counter.fetch_add(count as u64, Ordering::Relaxed);
}
