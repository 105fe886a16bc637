//! Divides one cluster's memory limit among its feeds.
//!
//! Objects may take three quarters of the limit, and pages being read an eighth. Of the rest, events
//! take up to a fifth of the limit, and then what slow responses keep alive up to a tenth; each is
//! sure of a twentieth. Compressed lists use whatever is free, and are dropped first. All shares but the
//! twentieths shrink to leave room for the allocator, which matters only with a small limit.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A page must have room for the largest object, which is about 3 MiB as JSON.
const PAGE_BYTES: RangeInclusive<u64> = (4 << 20)..=(32 << 20);

/// Partly used allocator pages and buffers in transit, as measured with large objects. A small
/// limit sets aside a third of itself instead.
const ALLOCATOR_BYTES: u64 = 32 << 20;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Use {
    /// Objects of a list that is not complete yet.
    Loading,
    Objects,
    Events,
    Compressed,
    /// Upstream list pages that are being read.
    Pages,
    /// What has left the cache, and is still held by a response or a view.
    Retained,
}

#[derive(Debug, Default)]
pub(crate) struct Budget {
    limit: AtomicU64,
    loading: AtomicU64,
    objects: AtomicU64,
    events: AtomicU64,
    compressed: AtomicU64,
    pages: AtomicU64,
    retained: AtomicU64,
    rings: AtomicU64,
}

impl Budget {
    pub(crate) fn set_limit(&self, bytes: u64) {
        self.limit.store(bytes, Relaxed);
    }

    pub(crate) fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    /// By how much the objects exceed their share. A feed that is loading passes the bytes that it
    /// is about to add; one that is serving passes `None`, and need not give way to any load.
    pub(crate) fn object_excess(&self, to_load: Option<u64>) -> u64 {
        let loading = to_load.map_or(0, |it| it.saturating_add(self.loading.load(Relaxed)));
        loading
            .saturating_add(self.objects.load(Relaxed))
            .saturating_sub(self.object_share())
    }

    pub(crate) fn object_share(&self) -> u64 {
        (self.limit() / 4 * 3).min(self.usable() - self.reserve())
    }

    pub(crate) fn object_share_of(limit: u64) -> u64 {
        let budget = Budget::default();
        budget.set_limit(limit);
        budget.object_share()
    }

    /// The size of the largest page, and the share of all pages together.
    pub(crate) fn page_limits(&self) -> (u64, u64) {
        let limit = self.limit();
        let page = (limit / 32).clamp(*PAGE_BYTES.start(), *PAGE_BYTES.end());
        (page, limit / 8)
    }

    /// What events and retained objects may each take, however full the cache is.
    pub(crate) fn reserve(&self) -> u64 {
        self.limit() / 20
    }

    /// Whether a ring of this size must shrink. It may exceed an equal share while others use less.
    pub(crate) fn ring_is_too_large(&self, bytes: u64) -> bool {
        let left = self.left_after(&[&self.objects, &self.loading, &self.pages]);
        let for_events = (self.limit() / 5).min(left.saturating_sub(self.reserve()));
        let for_events = for_events.max(self.reserve());
        self.events.load(Relaxed) > for_events
            && bytes > for_events / self.rings.load(Relaxed).max(1)
    }

    pub(crate) fn retains_too_much(&self) -> bool {
        let left = self.left_after(&[&self.objects, &self.loading, &self.pages, &self.events]);
        let reserve = self.reserve();
        self.retained.load(Relaxed) > left.clamp(reserve, 2 * reserve)
    }

    pub(crate) fn has_free(&self, bytes: u64) -> bool {
        let pages = &self.pages;
        let retained = &self.retained;
        let compressed = &self.compressed;
        let all = [
            &self.objects,
            &self.loading,
            &self.events,
            pages,
            retained,
            compressed,
        ];
        self.left_after(&all) > bytes
    }

    fn left_after(&self, uses: &[&AtomicU64]) -> u64 {
        let used = uses.iter().map(|it| it.load(Relaxed));
        self.usable().saturating_sub(used.sum())
    }

    /// The limit without the allocator's part.
    pub(crate) fn usable(&self) -> u64 {
        let limit = self.limit();
        limit - ALLOCATOR_BYTES.min(limit / 3)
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
#[derive(Debug)]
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
            Use::Pages => &self.budget.pages,
            Use::Retained => &self.budget.retained,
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
