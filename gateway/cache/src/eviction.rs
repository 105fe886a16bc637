//! Ranks feeds by use per byte. That decides which ones pay, and which stay when not all fit.

use std::sync::Arc;
use std::time::Instant;

use sluice_core::runtime::clock;

use crate::cache::{Cache, Shared};
use crate::feed::{Feed, Reason};

/// A feed that is not loaded displaces only those with half its use per byte, so that two similar
/// ones do not take turns.
const NEWCOMER_FACTOR: f64 = 0.5;

/// A feed that did not fit is loaded again only with room to grow by an eighth.
const HEADROOM_DIVISOR: u64 = 8;

/// Sending so many bytes costs an apiserver about as much as a small read.
pub(crate) const BYTES_PER_USE: u64 = 16 << 10;

/// A feed's own watch and checks, and the reviews of its reads, weigh as much as four watches.
const OVERHEAD_USES: u64 = 400;

#[derive(Debug, thiserror::Error)]
#[error(
    "it does not fit in the cache, where the largest feed is {largest}; raise memoryLimit in the CachePolicy, or remove a resource"
)]
pub(crate) struct NoRoom {
    largest: String,
}

/// Feeds of a lower rank give way.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
struct Rank {
    reason: Reason,
    uses_per_byte: f64,
}

impl Rank {
    const HIGHEST: Rank = Rank {
        reason: Reason::Policy,
        uses_per_byte: f64::INFINITY,
    };

    fn new(reason: Reason, uses: f64, bytes: u64, is_loaded: bool) -> Self {
        let factor = if is_loaded { 1.0 } else { NEWCOMER_FACTOR };
        Rank {
            reason,
            uses_per_byte: factor * uses / bytes.max(1) as f64,
        }
    }

    fn of(feed: &Feed, now: Instant) -> Self {
        let is_loaded = feed.contents().is_some();
        Rank::new(feed.reason(now), feed.uses(now), feed.bytes(), is_loaded)
    }
}

/// Whether a feed outranks one that only breaks even. In the time that `uses` covers, a feed reads
/// its `bytes` about once.
pub(crate) fn pays(uses: f64, bytes: u64, has_feed: bool) -> bool {
    let cost = bytes.saturating_add(OVERHEAD_USES * BYTES_PER_USE);
    let break_even = Rank::new(Reason::Demand, 1.0, BYTES_PER_USE, true);
    Rank::new(Reason::Demand, uses, cost, has_feed) > break_even
}

/// A loaded feed that could be evicted. Tests use a name in place of the feed.
#[derive(Clone, Copy)]
struct Candidate<T> {
    rank: Rank,
    bytes: u64,
    feed: T,
}

impl Candidate<Arc<Feed>> {
    fn of(feed: &Arc<Feed>, now: Instant) -> Self {
        Candidate {
            rank: Rank::of(feed, now),
            bytes: feed.bytes(),
            feed: Arc::clone(feed),
        }
    }
}

/// The lowest of the `loaded` feeds that together free `excess` for a feed of this rank. `None` if
/// all feeds below that rank would not be enough.
fn choose<T>(rank: Rank, mut loaded: Vec<Candidate<T>>, mut excess: u64) -> Option<Vec<T>> {
    loaded.retain(|candidate| candidate.rank < rank && candidate.bytes > 0);
    loaded.sort_by(|a, b| {
        let by_reason = a.rank.reason.cmp(&b.rank.reason);
        by_reason.then(a.rank.uses_per_byte.total_cmp(&b.rank.uses_per_byte))
    });
    let mut lowest = loaded.into_iter();
    let mut chosen = Vec::new();
    while excess > 0 {
        let Candidate { bytes, feed, .. } = lowest.next()?;
        excess = excess.saturating_sub(bytes);
        chosen.push(feed);
    }
    Some(chosen)
}

impl Shared {
    /// Evicts feeds of a lower rank if that makes the objects fit, or else `feed`. `to_load` is as for
    /// [`Budget::object_excess`](crate::budget::Budget::object_excess).
    pub(crate) fn make_room(&self, feed: &Feed, to_load: Option<u64>) -> Result<(), NoRoom> {
        if self.budget.object_excess(to_load) == 0 && !feed.is_evicted() {
            return Ok(());
        }
        // Without the cache, the feed is about to stop.
        let Some(cache) = self.cache.upgrade() else {
            return Ok(());
        };
        let _changing = cache.changing_feeds.lock();
        let largest = cache.largest_feed();
        let others = cache.giving_way(feed, to_load);
        let Some(evicted) = others.filter(|_| !feed.is_evicted()) else {
            let may_stay = feed.evict_gradually();
            return may_stay.then_some(()).ok_or(NoRoom { largest });
        };
        for other in evicted {
            tracing::info!(
                cluster = self.cluster.name(),
                resource = other.key.name(),
                encoding = other.key.encoding.name(),
                "stopped caching it, to make room for {} within memoryLimit; the largest feed is {largest}",
                feed.key.name()
            );
            if !other.evict_gradually() {
                other.shut_down();
            }
        }
        Ok(())
    }

    /// Whether a feed that did not fit may now. Its estimated size could keep it out for good, if
    /// its first objects are the largest. A failed attempt shows more of the true size.
    pub(crate) fn has_room_for(&self, feed: &Feed) -> bool {
        let needed = feed.known_bytes() + feed.known_bytes() / HEADROOM_DIVISOR;
        let fits = |cache: Arc<Cache>| cache.giving_way(feed, Some(needed)).is_some();
        needed <= self.budget.object_share() && self.cache.upgrade().is_some_and(fits)
    }
}

impl Cache {
    fn giving_way(&self, feed: &Feed, to_load: Option<u64>) -> Option<Vec<Arc<Feed>>> {
        let feeds = self.feeds.load();
        let now = clock::now();
        let others = feeds
            .iter()
            .filter(|it| it.key != feed.key && it.contents().is_some());
        let (leaving, staying): (Vec<_>, Vec<_>) = others.partition(|it| it.is_evicted());
        let freed: u64 = leaving.iter().map(|feed| feed.bytes()).sum();
        let loaded = staying.into_iter().map(|it| Candidate::of(it, now));
        let rank = Rank::of(feed, now);
        let loaded: Vec<_> = loaded.collect();
        let budget = &self.shared.budget;
        let excess_with = |to_load| budget.object_excess(to_load).saturating_sub(freed);
        let excess = excess_with(to_load);
        // Nothing gives way to a page of a list whose other pages would not fit.
        if excess > 0 {
            let unread = feed.bytes().saturating_sub(feed.known_bytes());
            let whole = to_load.map(|it| it.saturating_add(unread));
            choose(rank, loaded.clone(), excess_with(whole))?;
        }
        choose(rank, loaded, excess)
    }

    /// The lowest feeds, without which the objects fit in `bytes_max`.
    pub(crate) fn feeds_beyond(&self, bytes_max: u64) -> Vec<Arc<Feed>> {
        let feeds = self.feeds.load();
        let now = clock::now();
        let loaded = feeds.iter().filter(|it| it.contents().is_some());
        let loaded = loaded.map(|it| Candidate::of(it, now));
        let loaded: Vec<_> = loaded.collect();
        let held: u64 = loaded.iter().map(|candidate| candidate.bytes).sum();
        choose(Rank::HIGHEST, loaded, held.saturating_sub(bytes_max)).unwrap_or_default()
    }

    /// As `secrets (protobuf, about 85 MiB)`.
    fn largest_feed(&self) -> String {
        let feeds = self.feeds.load();
        let running = feeds.iter().filter(|it| !it.stop.is_cancelled());
        running
            .max_by_key(|it| it.bytes())
            .map_or_else(String::new, |feed| {
                let key = &feed.key;
                let mib = feed.bytes().div_ceil(1 << 20);
                format!("{} ({}, about {mib} MiB)", key.name(), key.encoding.name())
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loaded(uses: f64, bytes: u64, name: &str) -> Candidate<&str> {
        Candidate {
            rank: Rank::new(Reason::Policy, uses, bytes, true),
            bytes,
            feed: name,
        }
    }

    #[test]
    fn the_least_use_per_byte_gives_way_whichever_feed_grows() {
        let pods = loaded(500.0, 6, "pods");
        let secrets = loaded(2000.0, 85, "secrets");
        let idle = loaded(0.0, 1, "idle");
        assert_eq!(
            choose(pods.rank, vec![secrets, idle], 1),
            Some(vec!["idle"])
        );
        assert_eq!(
            choose(pods.rank, vec![secrets, idle], 2),
            Some(vec!["idle", "secrets"])
        );
        assert_eq!(choose(secrets.rank, vec![pods, idle], 2), None);
    }

    #[test]
    fn a_newcomer_needs_twice_the_use_per_byte() {
        let displaces = |uses| {
            choose(
                Rank::new(Reason::Policy, uses, 10, false),
                vec![loaded(100.0, 10, "old")],
                5,
            )
        };
        assert_eq!(displaces(199.0), None);
        assert_eq!(displaces(201.0), Some(vec!["old"]));
    }

    #[test]
    fn an_automatic_feed_never_displaces_one_of_the_policy() {
        let busy = Rank::new(Reason::Demand, 1e6, 1, true);
        assert_eq!(choose(busy, vec![loaded(1.0, 50, "pods")], 1), None);
    }

    #[test]
    fn a_larger_resource_needs_more_readers() {
        let watches =
            |bytes, has_feed| (1..999).find(|n| pays(f64::from(n * 100), bytes, has_feed));
        assert_eq!([watches(0, false), watches(0, true)], [Some(9), Some(5)]);
        assert_eq!(watches(100 << 20, false), Some(137));
    }
}
