//! Counts the requests that the gateway sends for itself.

use std::sync::atomic::{AtomicU64, Ordering};

/// For the whole process, like its CPU time, so that the count outlives clusters and endpoints.
static SENT: AtomicU64 = AtomicU64::new(0);

/// The health checks, reviews, reads and writes that this process has sent to apiservers.
#[must_use]
pub fn own_requests() -> u64 {
    SENT.load(Ordering::Relaxed)
}

pub(super) fn count() {
    SENT.fetch_add(1, Ordering::Relaxed);
}
