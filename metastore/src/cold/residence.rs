//! Counts the bytes of values in memory, and wakes the eviction thread when they exceed the budget.
//!
//! The budget is the store's memory limit minus the share of the event ring.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// The event ring may use a quarter of the limit. The newest values are the most read.
const RING_SHARE: usize = 4;
/// Eviction goes a sixteenth below the budget, so that it does not run for every value.
const SLACK_SHARE: usize = 16;

/// The memory accounting of one store.
#[derive(Debug)]
pub(crate) struct Residence {
    budget: usize,
    bytes: AtomicUsize,
    /// The number of versions, whether or not their values are in memory.
    pub(crate) cells: AtomicU64,
    /// The numbers of values evicted and loaded.
    pub(crate) evicted: AtomicU64,
    pub(crate) loaded: AtomicU64,
    signal: Mutex<Signal>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Signal {
    is_over_budget: bool,
    is_stopped: bool,
}

impl Residence {
    /// `limit` covers all values, including those in the ring.
    pub(crate) fn new(limit: usize) -> Self {
        Residence {
            budget: limit - limit / RING_SHARE,
            bytes: AtomicUsize::new(0),
            cells: AtomicU64::new(0),
            evicted: AtomicU64::new(0),
            loaded: AtomicU64::new(0),
            signal: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    /// The ring's size limit, given the configured size `wanted`.
    pub(crate) fn ring_bytes(limit: usize, wanted: usize) -> usize {
        wanted.min(limit / RING_SHARE)
    }

    pub(super) fn add(&self, bytes: usize) {
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        if before <= self.budget && before + bytes > self.budget {
            self.wake_evictor();
        }
    }

    pub(super) fn take(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// The bytes in memory now.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The bytes to evict, or zero while within the budget.
    pub(crate) fn excess(&self) -> usize {
        let bytes = self.bytes();
        if bytes <= self.budget {
            return 0;
        }
        bytes - (self.budget - self.budget / SLACK_SHARE)
    }

    fn wake_evictor(&self) {
        self.signal.lock().is_over_budget = true;
        self.changed.notify_one();
    }

    /// Stops the eviction thread.
    pub(crate) fn stop(&self) {
        self.signal.lock().is_stopped = true;
        self.changed.notify_one();
    }

    /// Waits until the budget is exceeded or `timeout` has passed. Returns false once stopped.
    pub(crate) fn wait(&self, timeout: Option<Duration>) -> bool {
        let mut signal = self.signal.lock();
        if !signal.is_stopped && !signal.is_over_budget {
            match timeout {
                Some(timeout) => drop(self.changed.wait_for(&mut signal, timeout)),
                None => self.changed.wait(&mut signal),
            }
        }
        signal.is_over_budget = false;
        !signal.is_stopped
    }
}
