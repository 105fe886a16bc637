//! Rate limits that several processes enforce together.
//!
//! Each process keeps the *whole* bucket of a key and decides locally. It reports what it admitted
//! to its peers, and deducts what they report, going into debt if necessary. A client of one
//! process thus gets the full rate from its first request, and over time the total matches the
//! rate. Before their reports arrive, the processes can admit up to a burst each, which is repaid
//! by later rejections.
//!
//! A process that is disconnected from its peers uses an equal share of each quota.
//!
//! [`Keyed`] limits the number of buckets. Usage is recorded for peers only while connected, so it
//! cannot pile up as long as whoever calls [`Global::set_connected_until`] also calls
//! [`Global::take_usage`]. The caller provides the transport.

use std::cmp::Reverse;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU64, Ordering};

use dashmap::DashMap;
use foldhash::quality::RandomState;

use crate::bucket::Bucket;
use crate::decision::Rejection;
use crate::key::{Key, RuleId};
use crate::keyed::Keyed;
use crate::moment::Moment;
use crate::quota::Quota;

/// A bucket's debt limit, in bursts per process. A peer can admit one full burst, and a second that
/// refills while its report is in transit. More debt means a backlog or a bug, and must not lock a
/// client out for long.
const BURSTS_OWED_MAX: u64 = 2;

/// Identifies a bucket across processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct GlobalKey {
    /// Identifies the rule.
    pub rule: u64,
    /// Identifies the values of its key fields.
    pub fields: u128,
}

impl GlobalKey {
    fn local(self) -> Key {
        let mut key = Key::new(RuleId::new(self.rule));
        key.field(&self.fields.to_be_bytes());
        key
    }
}

/// What one process has admitted for one key since its last report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The bucket.
    pub key: GlobalKey,
    /// The quota, included because the receiver may not have the rule yet.
    pub quota: Quota,
    /// The number of admissions.
    pub count: u32,
}

/// The admissions of one key that the peers have not been sent yet.
#[derive(Debug)]
struct Unreported {
    /// The quota of the latest admission.
    quota: Quota,
    count: u32,
}

/// One process's buckets for all shared rate limits.
#[derive(Debug)]
pub struct Global {
    processes: NonZeroU32,
    buckets: Keyed<Bucket>,
    unreported: DashMap<GlobalKey, Unreported, RandomState>,
    connected_until: AtomicU64,
}

impl Global {
    /// Creates the state for one of `processes`, with up to `keys_max` keys. It starts
    /// disconnected.
    #[must_use]
    pub fn new(processes: NonZeroU32, keys_max: usize) -> Self {
        Global {
            processes,
            buckets: Keyed::new(keys_max),
            unreported: DashMap::default(),
            connected_until: AtomicU64::new(0),
        }
    }

    /// Takes one token.
    ///
    /// # Errors
    /// A [`Rejection`] if the bucket is empty. `random` adds jitter to its retry delay.
    pub fn check(
        &self,
        key: GlobalKey,
        quota: &Quota,
        now: Moment,
        random: u64,
    ) -> Result<(), Rejection> {
        let bucket = self.buckets.get(&key.local(), now, || Bucket::new(quota));
        if !self.is_connected(now) {
            return bucket.check(&quota.share(self.processes), now, random);
        }
        bucket.check(quota, now, random)?;
        let mut unreported = self.unreported.entry(key).or_insert(Unreported {
            quota: *quota,
            count: 0,
        });
        unreported.quota = *quota;
        unreported.count = unreported.count.saturating_add(1);
        Ok(())
    }

    /// Returns the token of a request that another limit has rejected. If it was reported already,
    /// the peers get it back only as far as the next report has usage to subtract it from.
    pub fn refund(&self, key: GlobalKey) {
        if let Some(bucket) = self.buckets.peek(&key.local()) {
            bucket.refund();
        }
        self.unreported.remove_if_mut(&key, |_, unreported| {
            unreported.count = unreported.count.saturating_sub(1);
            unreported.count == 0
        });
    }

    /// The number of tokens that this process has left for a key.
    #[must_use]
    pub fn available(&self, key: GlobalKey, quota: &Quota, now: Moment) -> u64 {
        match self.buckets.peek(&key.local()) {
            Some(bucket) => bucket.available(now),
            None if self.is_connected(now) => quota.burst().get().into(),
            None => quota.share(self.processes).burst().get().into(),
        }
    }

    /// Returns and clears the usage since the last call. Only the `keys_max` keys that used the
    /// largest share of their rate are returned; the others count only locally.
    pub fn take_usage(&self, keys_max: usize) -> Vec<Usage> {
        let mut all = Vec::new();
        self.unreported
            .retain(|&key, &mut Unreported { quota, count }| {
                all.push(Usage { key, quota, count });
                false
            });
        if all.len() > keys_max {
            all.select_nth_unstable_by_key(keys_max, |usage| Reverse(usage.nanos()));
            all.truncate(keys_max);
        }
        all
    }

    /// Deducts the usage that a peer reported.
    pub fn deduct_peer_usage(&self, usage: &Usage, now: Moment) {
        let make = || Bucket::new(&usage.quota);
        // Drop the report if the map is full. Overflow buckets for peers' rules would be unbounded.
        if let Ok(bucket) = self.buckets.get_dedicated(&usage.key.local(), now, make) {
            let bursts = BURSTS_OWED_MAX * u64::from(self.processes.get());
            bucket.charge(usage.nanos(), bursts, now);
        }
    }

    /// Marks this process as connected to its peers until `until`.
    pub fn set_connected_until(&self, until: Moment) {
        self.connected_until
            .store(until.as_nanos(), Ordering::Relaxed);
    }

    /// Whether this process is connected to its peers, and so uses whole quotas instead of a share.
    #[must_use]
    pub fn is_connected(&self, now: Moment) -> bool {
        now.as_nanos() < self.connected_until.load(Ordering::Relaxed)
    }

    /// The buckets, for counting and sweeping.
    #[must_use]
    pub fn buckets(&self) -> &Keyed<Bucket> {
        &self.buckets
    }
}

impl Usage {
    /// The time that these tokens take to refill.
    fn nanos(&self) -> u64 {
        self.quota
            .interval_nanos()
            .saturating_mul(u64::from(self.count))
    }
}
