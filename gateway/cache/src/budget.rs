//! Divides one cluster's memory limit among its feeds.
//!
//! Objects may take three quarters of the limit and events a fifth. Compressed lists use whatever
//! is free, and are dropped first.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

#[derive(Clone, Copy)]
pub(crate) enum Use {
    /// Objects of a list that is not complete yet.
    Loading,
    Objects,
    Events,
    Compressed,
}

#[derive(Default)]
pub(crate) struct Budget {
    limit: AtomicU64,
    loading: AtomicU64,
    objects: AtomicU64,
    events: AtomicU64,
    compressed: AtomicU64,
    rings: AtomicU64,
}

impl Budget {
    pub(crate) fn set_limit(&self, bytes: u64) {
        self.limit.store(bytes, Relaxed);
    }

    pub(crate) fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    pub(crate) fn objects_fit(&self) -> bool {
        self.objects.load(Relaxed) + self.loading.load(Relaxed) <= self.limit() / 4 * 3
    }

    /// A feed that is loading must not push out those that are serving.
    pub(crate) fn loaded_objects_fit(&self) -> bool {
        self.objects.load(Relaxed) <= self.limit() / 4 * 3
    }

    /// Whether a ring of this size must shrink. It may exceed an equal share while others use less.
    pub(crate) fn ring_is_too_large(&self, bytes: u64) -> bool {
        let for_events = self.limit() / 5;
        self.events.load(Relaxed) > for_events
            && bytes > for_events / self.rings.load(Relaxed).max(1)
    }

    pub(crate) fn has_free(&self, bytes: u64) -> bool {
        let used = [&self.loading, &self.objects, &self.events, &self.compressed]
            .map(|it| it.load(Relaxed));
        used.iter().sum::<u64>() + bytes <= self.limit()
    }

    pub(crate) fn charge(self: &Arc<Self>, purpose: Use) -> Charge {
        if matches!(purpose, Use::Events) {
            self.rings.fetch_add(1, Relaxed);
        }
        Charge {
            budget: Arc::clone(self),
            purpose,
            bytes: 0,
        }
    }
}

/// Bytes that count against the budget until this is dropped.
pub(crate) struct Charge {
    budget: Arc<Budget>,
    purpose: Use,
    bytes: u64,
}

impl Charge {
    pub(crate) fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.total().fetch_add(bytes, Relaxed);
    }

    pub(crate) fn release(&mut self, bytes: u64) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.total().fetch_sub(bytes, Relaxed);
    }

    fn total(&self) -> &AtomicU64 {
        match self.purpose {
            Use::Loading => &self.budget.loading,
            Use::Objects => &self.budget.objects,
            Use::Events => &self.budget.events,
            Use::Compressed => &self.budget.compressed,
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.release(self.bytes);
        if matches!(self.purpose, Use::Events) {
            self.budget.rings.fetch_sub(1, Relaxed);
        }
    }
}
