//! Makes idle runtime threads release memory that other threads have freed.
//!
//! A block freed by another thread goes back to the thread that allocated it, which collects it
//! only on later allocations. After a burst, idle threads would keep that memory, so requests would
//! still be shed and the threads would stay idle.
//!
//! mimalloc 3 collects a thread's pages after a fixed number of slow-path allocations, so this
//! module makes that many. It takes half a millisecond, and has no effect with other allocators.

use std::hint::black_box;
use std::time::Duration;

use tokio::runtime::Handle;

/// mimalloc's `generic_collect` threshold.
const COLLECT_THRESHOLD: usize = 10_000;

/// Larger than mimalloc's fast path, which ends at 1 KiB.
const SLOW_PATH_BYTES: usize = 4 * 1024;

/// The interval when there is no pressure. It costs at most 0.1 % of a thread's time.
const INTERVAL: Duration = Duration::from_secs(5);

/// Periodically reclaims memory on the current runtime. Never returns.
pub async fn reclaim_periodically() {
    let mut due = tokio::time::interval(INTERVAL);
    loop {
        due.tick().await;
        trigger_collection(&Handle::current());
    }
}

/// Triggers a collection on each per-core runtime (see [`crate::runtime::workers`]), and on whichever
/// of `workers`' threads are free.
pub fn trigger_collection(workers: &Handle) {
    for _ in 0..workers.metrics().num_workers() {
        workers.spawn(async { collect_on_this_thread() });
    }
    for worker in crate::runtime::workers::all() {
        worker.spawn(async { collect_on_this_thread() });
    }
}

fn collect_on_this_thread() {
    for _ in 0..COLLECT_THRESHOLD {
        drop(black_box(Vec::<u8>::with_capacity(SLOW_PATH_BYTES)));
    }
}
