//! Lends the memory that one cluster's cache does not need to those whose share is too small.
//!
//! The limits never add up to more than the shares, and a cache that needs its share gets it back.

use std::sync::Arc;

use parking_lot::Mutex;
use sluice_cache::Cache;
use sluice_core::runtime::clock;

/// What an empty cache keeps, for pages and events.
const NEED_MIN: u64 = 32 << 20;

/// The sizes of one cache, in bytes.
#[derive(Clone, Copy)]
pub(super) struct Claim {
    /// Its part of the room, in proportion to `limit`.
    pub(super) share: u64,
    /// The `memoryLimit` of its policy. Zero for a cache that neither lends nor borrows.
    pub(super) limit: u64,
    /// The most that its objects have taken since the last reload.
    pub(super) peak: u64,
}

impl Claim {
    /// It grows in steps, because a feed that does not fit lists again after each change of a limit.
    fn need(self) -> u64 {
        let doubled = self.peak.saturating_mul(2).max(NEED_MIN);
        let step = doubled.checked_next_power_of_two().unwrap_or(doubled);
        step.min(self.limit)
    }

    fn spare(self) -> u64 {
        self.share.saturating_sub(self.need())
    }

    fn lack(self) -> u64 {
        self.need().saturating_sub(self.share)
    }
}

/// The caches that divide the process's room.
#[derive(Default)]
pub(super) struct Lending(Mutex<Vec<(Arc<Cache>, Claim)>>);

impl Lending {
    /// Follows the caches' sizes until it is dropped.
    pub(super) fn spawn() -> Arc<Self> {
        let lending = Arc::<Lending>::default();
        let weak = Arc::downgrade(&lending);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep_until(clock::next_second().into()).await;
                let Some(lending) = weak.upgrade() else {
                    return;
                };
                lending.assign();
            }
        });
        lending
    }

    pub(super) fn replace(&self, caches: Vec<(Arc<Cache>, Claim)>) {
        *self.0.lock() = caches;
        self.assign();
    }

    fn assign(&self) {
        let mut caches = self.0.lock();
        for (cache, claim) in caches.iter_mut() {
            claim.peak = claim.peak.max(cache.wanted_bytes());
        }
        let claims = Vec::from_iter(caches.iter().map(|(_, claim)| *claim));
        for ((cache, claim), limit) in caches.iter().zip(limits(&claims)) {
            cache.assign_memory_limit((claim.limit > 0).then_some(limit));
        }
    }
}

/// Nothing is lent unless a cache lacks it.
fn limits(claims: &[Claim]) -> Vec<u64> {
    let sum = |of: fn(Claim) -> u64| {
        claims
            .iter()
            .map(|claim| u128::from(of(*claim)))
            .sum::<u128>()
    };
    let spare = sum(Claim::spare);
    let lack = sum(Claim::lack);
    let limit = |claim: &Claim| {
        let borrowed = spare.min(lack) * u128::from(claim.lack()) / lack.max(1);
        let lent = (spare.min(lack) * u128::from(claim.spare())).div_ceil(spare.max(1));
        u64::try_from(u128::from(claim.share) + borrowed - lent).unwrap_or(claim.share)
    };
    claims.iter().map(limit).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// From the share, limit and peak of each cache, all in MiB.
    fn limits_of(caches: &[(u64, u64, u64)]) -> Vec<u64> {
        let claims = Vec::from_iter(caches.iter().map(|(share, limit, peak)| Claim {
            share: share << 20,
            limit: limit << 20,
            peak: peak << 20,
        }));
        let limits = limits(&claims);
        let room: u64 = claims.iter().map(|claim| claim.share).sum();
        assert!(limits.iter().sum::<u64>() <= room);
        limits.into_iter().map(|limit| limit >> 20).collect()
    }

    #[test]
    fn a_large_cluster_gets_the_room_of_empty_ones() {
        let mut caches = vec![(128, 1024, 0); 32];
        caches.push((512, 4096, 1500));
        let mut expected = vec![32; 32];
        expected.push(3584);
        assert_eq!(limits_of(&caches), expected);
    }

    #[test]
    fn a_cache_borrows_only_what_it_needs_and_never_beyond_its_policy() {
        let empty = (2048, 4096, 0);
        assert_eq!(limits_of(&[empty, (512, 1024, 100)]), [2048, 512]);
        assert_eq!(limits_of(&[empty, (512, 1024, 9000)]), [1536, 1024]);
    }

    #[test]
    fn a_cache_that_grows_gets_its_share_back() {
        let large = (512, 1024, 9000);
        assert_eq!(limits_of(&[(512, 1024, 0), large]), [32, 992]);
        assert_eq!(limits_of(&[(512, 1024, 100), large]), [256, 768]);
        assert_eq!(limits_of(&[(512, 1024, 200), large]), [512, 512]);
    }
}
