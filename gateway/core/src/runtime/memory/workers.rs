//! Has the runtime's threads give back memory of theirs that others have freed.
//!
//! What one thread allocates and another one frees goes back to the first, which finds it when it
//! allocates again: one with nothing to do keeps it. So after a storm of requests memory would still
//! seem short, and requests be refused for it, and there would be nothing to do because they are.
//!
//! The allocator (mimalloc 3) looks through all pages of a thread after some thousands of allocations
//! that miss its quick path, so that many are made, which takes half a millisecond. With another
//! allocator this is that much work for nothing.

use std::hint::black_box;
use std::time::Duration;

use tokio::runtime::Handle;

/// Allocations after which a thread's pages are looked through: its `generic_collect`.
const LOOKED_THROUGH_AFTER: usize = 10_000;

/// More than the quick path has, which ends at 1 KiB.
const SLOW_BYTES: usize = 4 * 1024;

/// How often it is done whatever the memory: a thousandth of a thread's time at the most.
const EVERY: Duration = Duration::from_secs(5);

/// Has the current runtime give back what a burst has left, for as long as it runs.
pub async fn give_back() {
    let mut due = tokio::time::interval(EVERY);
    loop {
        due.tick().await;
        stir(&Handle::current());
    }
}

/// Has as many of the runtime's threads look through their pages as have nothing better to do,
/// and every lane.
pub fn stir(workers: &Handle) {
    for _ in 0..workers.metrics().num_workers() {
        workers.spawn(async { look_through() });
    }
    for lane in crate::runtime::lanes::all() {
        lane.spawn(async { look_through() });
    }
}

fn look_through() {
    for _ in 0..LOOKED_THROUGH_AFTER {
        drop(black_box(Vec::<u8>::with_capacity(SLOW_BYTES)));
    }
}
