//! Observe mode: a request joins the queue as usual, but is sent on at once.
//!
//! It leaves the queue when it gets seats, when it ends, or when the pool sheds it. Shedding only
//! sets a flag, which the request's event reports.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A request that an enforcing policy would have queued.
#[derive(Clone, Debug, Default)]
pub struct WouldQueue {
    is_shed: Arc<AtomicBool>,
}

impl WouldQueue {
    /// Whether the policy would have shed it. That can happen until the request ends.
    #[must_use]
    pub fn is_shed(&self) -> bool {
        self.is_shed.load(Ordering::Relaxed)
    }

    pub(super) fn shed(&self) {
        self.is_shed.store(true, Ordering::Relaxed);
    }
}
