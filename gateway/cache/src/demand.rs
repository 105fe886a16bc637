//! Gives a feed to a resource that the policy does not name, for as long as that pays.
//!
//! Demand is counted in the same way with and without a feed, and only for authorized reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use parking_lot::{Mutex, RwLock};
use sluice_core::runtime::clock;

use crate::aggregation::Origin;
use crate::cache::Cache;
use crate::eviction::pays;
use crate::feed::{Feed, FeedKey, Phase, Usage};

/// More than the resources and versions of a large cluster.
const DEMANDS_MAX: usize = 4096;

/// After this long, a resource that was too costly gets another try.
const SIZE_KNOWN_FOR: Duration = Duration::from_secs(3600);

/// What a feed would hold at least, and when that was seen.
struct KnownSize {
    bytes: u64,
    seen_at: Instant,
}

/// What clients read of one resource, version and encoding.
pub(crate) struct Demand {
    pub(crate) usage: Usage,
    readers: AtomicU64,
    size: Mutex<KnownSize>,
}

/// An open watch, or a queued list, which weighs as much.
pub(crate) struct Reader(Arc<Demand>);

impl Drop for Reader {
    fn drop(&mut self) {
        self.0.readers.fetch_sub(1, Relaxed);
    }
}

impl Demand {
    pub(crate) fn add_reader(self: &Arc<Self>) -> Reader {
        self.readers.fetch_add(1, Relaxed);
        Reader(Arc::clone(self))
    }

    /// Records that a feed would hold at least `bytes`. Returns the most that is known.
    pub(crate) fn note_size(&self, bytes: u64, now: Instant) -> u64 {
        let mut size = self.size.lock();
        if bytes >= size.bytes || now > size.seen_at + SIZE_KNOWN_FOR {
            *size = KnownSize {
                bytes,
                seen_at: now,
            };
        }
        size.bytes
    }

    pub(crate) fn uses(&self, now: Instant) -> f64 {
        self.usage.uses(self.readers.load(Relaxed), now)
    }

    fn pays(&self, has_feed: bool, now: Instant) -> bool {
        pays(self.uses(now), self.note_size(0, now), has_feed)
    }
}

#[derive(Default)]
pub(crate) struct Demands(RwLock<HashMap<FeedKey, Arc<Demand>>>);

impl Demands {
    pub(crate) fn get(&self, key: &FeedKey) -> Option<Arc<Demand>> {
        self.0.read().get(key).cloned()
    }

    /// `None` if too many others are being read.
    pub(crate) fn get_or_add(&self, key: &FeedKey) -> Option<Arc<Demand>> {
        self.get(key).or_else(|| {
            let mut all = self.0.write();
            let now = clock::now();
            let new = Arc::new(Demand {
                usage: Usage::new(now),
                readers: AtomicU64::new(0),
                size: Mutex::new(KnownSize {
                    bytes: 0,
                    seen_at: now,
                }),
            });
            (all.len() < DEMANDS_MAX).then(|| Arc::clone(all.entry(key.clone()).or_insert(new)))
        })
    }
}

impl Cache {
    /// The feed for this demand, which starts now if it has begun to pay.
    pub(crate) fn meet_demand(&self, key: &FeedKey, demand: &Demand) -> Option<Arc<Feed>> {
        let running = self.serving_feed(&key.group, &key.version, &key.resource, key.encoding);
        let now = clock::now();
        let is_local = || self.aggregation.origin(&key.group, &key.version) == Origin::Local;
        if running.is_some() || !is_local() || !demand.pays(false, now) {
            return running;
        }
        self.start_automatic_feed(key.clone(), |usage| usage.note_paying(now))
    }

    /// Ages all demand, and notes which feeds still pay. Called about once a second.
    pub(crate) fn review_demand(&self, now: Instant) {
        let settings = self.shared.settings.load();
        for feed in self.feeds.load().iter() {
            let demand = self.shared.demands.get(&feed.key);
            if let Some(demand) = demand.filter(|_| feed.usage.is_in_demand(now)) {
                review(feed, &demand, settings.stale_for, now);
            }
        }
        self.shared.demands.0.write().retain(|key, demand| {
            // Without any use, the resource may not even exist.
            let is_recent = demand.usage.update_uses(now) > 0.0 && demand.usage.is_requested(now);
            let is_being_read = Arc::strong_count(demand) > 1;
            (is_recent || is_being_read) && settings.is_automatic_for(&key.group, &key.resource)
        });
    }
}

fn review(feed: &Feed, demand: &Demand, stale_for: Option<Duration>, now: Instant) {
    // The history stands for the events that the feed receives, which readers may not select.
    match feed.contents().map(|contents| contents.sizes()) {
        Some(sizes) => {
            let bytes = sizes.raw_bytes + sizes.ring_bytes;
            *demand.size.lock() = KnownSize {
                bytes,
                seen_at: now,
            };
        }
        None => _ = demand.note_size(feed.raw_bytes(), now),
    }
    if demand.readers.load(Relaxed) > 0 {
        feed.usage.note_request(now);
    }
    let link = feed.link.borrow().clone();
    if demand.pays(true, now) || link.serves_stale(stale_for) {
        feed.usage.note_paying(now);
    } else if matches!(link.phase, Phase::Loading | Phase::TooLarge) {
        // Its first pages have shown that it is larger than the responses suggested.
        feed.usage.forget_paying();
    }
}
