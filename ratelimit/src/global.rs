//! Rates that hold over several processes together.
//!
//! Each process keeps the *whole* bucket of a key and decides by itself, at once. It tells the others
//! what it has admitted, and takes out of its own bucket what they tell, below empty if need be. So
//! nothing is allotted and nobody is asked: a client of one process has the whole rate there from its
//! first request, and over time the sum is the rate. What several admit before they have heard of
//! each other (a burst each at most) is owed, and refused afterwards.
//!
//! A process that is out of touch keeps to an equal part of each quota.
//!
//! Bounds: buckets as [`Keyed`]; what is untold is noted only while in touch, and whoever renews that
//! takes it away. It does not know how anything is told.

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

/// Bursts that a bucket may owe, for each process: its own, and as much again that came back while
/// word of it was on its way. More is a backlog or a fault, and must not lock a client out for long.
const BURSTS_OWED_MAX: u64 = 2;

/// The name of a bucket, the same in every process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct GlobalKey {
    /// Stands for the rule.
    pub rule: u64,
    /// Stands for the values of its key fields.
    pub fields: u128,
}

impl GlobalKey {
    fn local(self) -> Key {
        let mut key = Key::new(RuleId::new(self.rule));
        key.field(&self.fields.to_be_bytes());
        key
    }
}

/// What one process has admitted under one key since it last told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spent {
    /// Of which bucket.
    pub key: GlobalKey,
    /// By which quota: who hears of it need not have the rule yet.
    pub quota: Quota,
    /// How many.
    pub count: u32,
}

/// One process's buckets of all such rates.
#[derive(Debug)]
pub struct Global {
    processes: NonZeroU32,
    buckets: Keyed<Bucket>,
    untold: DashMap<GlobalKey, (Quota, u32), RandomState>,
    in_touch_until: AtomicU64,
}

impl Global {
    /// One of so many `processes`, out of touch, with room for `keys_max` keys.
    #[must_use]
    pub fn new(processes: NonZeroU32, keys_max: usize) -> Self {
        Global {
            processes,
            buckets: Keyed::new(keys_max),
            untold: DashMap::default(),
            in_touch_until: AtomicU64::new(0),
        }
    }

    /// Takes one admission out.
    ///
    /// # Errors
    /// A [`Rejection`] when the bucket is empty; `noise` spreads its hint.
    pub fn check(
        &self,
        key: GlobalKey,
        quota: &Quota,
        now: Moment,
        noise: u64,
    ) -> Result<(), Rejection> {
        let bucket = self.buckets.get(&key.local(), now, || Bucket::new(quota));
        if !self.is_in_touch(now) {
            return bucket.check(&quota.part(self.processes), now, noise);
        }
        bucket.check(quota, now, noise)?;
        let mut untold = self.untold.entry(key).or_insert((*quota, 0));
        *untold = (*quota, untold.1.saturating_add(1));
        Ok(())
    }

    /// How many admissions this process has left for a key. Takes none.
    #[must_use]
    pub fn available(&self, key: GlobalKey, quota: &Quota, now: Moment) -> u64 {
        match self.buckets.peek(&key.local()) {
            Some(bucket) => bucket.available(now),
            None if self.is_in_touch(now) => quota.burst().get().into(),
            None => quota.part(self.processes).burst().get().into(),
        }
    }

    /// Takes away what was admitted since the last call: the `most` keys that have spent the greatest
    /// part of their rate. The others have counted here alone.
    pub fn tell(&self, most: usize) -> Vec<Spent> {
        let mut all = Vec::new();
        self.untold.retain(|&key, &mut (quota, count)| {
            all.push(Spent { key, quota, count });
            false
        });
        if all.len() > most {
            all.select_nth_unstable_by_key(most, |spent| Reverse(spent.nanos()));
            all.truncate(most);
        }
        all
    }

    /// Takes out what another process has told.
    pub fn hear(&self, spent: &Spent, now: Moment) {
        let make = || Bucket::new(&spent.quota);
        // Without room it is not heard: a shared bucket for each rule of others' would have no bound.
        if let Ok(bucket) = self.buckets.own(&spent.key.local(), now, make) {
            let bursts = BURSTS_OWED_MAX * u64::from(self.processes.get());
            bucket.charge(spent.nanos(), bursts, now);
        }
    }

    /// Says until when this process may count on hearing the others, and on being heard.
    pub fn keep_in_touch(&self, until: Moment) {
        self.in_touch_until
            .store(until.as_nanos(), Ordering::Relaxed);
    }

    /// Whether whole quotas hold, and not parts.
    #[must_use]
    pub fn is_in_touch(&self, now: Moment) -> bool {
        now.as_nanos() < self.in_touch_until.load(Ordering::Relaxed)
    }

    /// The buckets, to be counted and swept.
    #[must_use]
    pub fn buckets(&self) -> &Keyed<Bucket> {
        &self.buckets
    }
}

impl Spent {
    /// The time in which it comes back.
    fn nanos(&self) -> u64 {
        self.quota
            .interval_nanos()
            .saturating_mul(u64::from(self.count))
    }
}
