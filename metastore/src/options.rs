//! The store's options. The defaults suit a single machine.

use std::sync::Arc;
use std::time::{Duration, Instant};

/// This much log replays in about a second.
const CHECKPOINT_BYTES: u64 = 256 << 20;

/// A store's limits and settings.
#[derive(Clone)]
pub struct StoreOptions {
    /// Identifies this process to others that find the engine locked.
    pub holder: String,
    /// The size of the event ring. Watchers that are further behind are served from the index, at
    /// the cost of one lookup per event.
    pub ring_bytes: usize,
    /// The limit on values in memory, including the ring. Others are read from disk on demand.
    /// `None` keeps all values in memory. Keys, the index and running requests are not counted; see
    /// `DESIGN.md`.
    pub memory_limit_bytes: Option<usize>,
    /// The capacity for queued and in-flight requests. Each takes one unit, plus one per KiB.
    pub queue_units: usize,
    /// The limit on bytes on disk. Puts beyond it fail, while deletes and compaction still work.
    pub quota_bytes: u64,
    /// The shortest time to live of a lease; shorter ones are raised to it.
    pub lease_ttl_min: Duration,
    /// Bytes of log after which a checkpoint is written, which bounds the time to recover. The
    /// default grows with the store; any other value is fixed.
    pub checkpoint_every_bytes: u64,
    /// The limit on a transaction's operations, along one path through its branches.
    pub txn_ops_max: usize,
    /// The limit on the bytes of keys and values in a transaction.
    pub request_bytes_max: usize,
    /// The clock for leases.
    pub now: Arc<dyn Fn() -> Instant + Send + Sync>,
}

impl StoreOptions {
    /// The bytes of log at which a checkpoint is due. Waiting until the log is as large as the last
    /// checkpoint keeps the cost per write constant, but must not use up the quota or the disk.
    pub(crate) fn checkpoint_threshold(&self, checkpoint: u64, spare_disk: u64) -> u64 {
        if self.checkpoint_every_bytes != CHECKPOINT_BYTES {
            return self.checkpoint_every_bytes;
        }
        let room = spare_disk.min(self.quota_bytes.saturating_sub(checkpoint) / 2);
        checkpoint.min(room).max(CHECKPOINT_BYTES)
    }
}

impl Default for StoreOptions {
    fn default() -> Self {
        StoreOptions {
            holder: "sluice".to_owned(),
            // About five seconds at 5,000 writes of 1 KiB per second, with previous values.
            ring_bytes: 64 << 20,
            memory_limit_bytes: None,
            // 64 MiB of requests, or as many small ones: 20 times what 300 connections have open.
            queue_units: 64 << 10,
            // The largest size that etcd recommends.
            quota_bytes: 8 << 30,
            // etcd's minimum with its default election timeout.
            lease_ttl_min: Duration::from_secs(2),
            checkpoint_every_bytes: CHECKPOINT_BYTES,
            // etcd's defaults.
            txn_ops_max: 128,
            request_bytes_max: 3 << 19,
            now: Arc::new(Instant::now),
        }
    }
}

impl std::fmt::Debug for StoreOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreOptions")
            .field("holder", &self.holder)
            .field("quota_bytes", &self.quota_bytes)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_threshold_grows_and_stays_within_quota_and_disk() {
        const GIB: u64 = 1 << 30;
        let mut options = StoreOptions::default();
        for (checkpoint, spare_disk, expected) in [
            (0, u64::MAX, CHECKPOINT_BYTES),
            (2 * GIB, u64::MAX, 2 * GIB),
            (6 * GIB, u64::MAX, GIB),
            (9 * GIB, u64::MAX, CHECKPOINT_BYTES),
            (2 * GIB, GIB, GIB),
        ] {
            assert_eq!(
                options.checkpoint_threshold(checkpoint, spare_disk),
                expected
            );
        }
        options.checkpoint_every_bytes = 500;
        assert_eq!(options.checkpoint_threshold(2 * GIB, u64::MAX), 500);
    }
}
