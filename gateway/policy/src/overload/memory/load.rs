//! What this gateway's clients write. All costs are bytes of an apiserver's memory.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::ring::DEFAULT_WINDOW;
use crate::overload::etcd::whole;

/// Other gateways may add up to this multiple of the counted writes. The versions beyond that are
/// of other writers, and nothing is known about their size.
const COUNTED_PARTS: f64 = 16.0;

/// A write, and its estimated cost in one ring.
#[derive(Clone, Debug)]
pub(super) struct Write {
    /// A hash of the user's name.
    pub(super) client: u64,
    /// As `resource[.group]`.
    pub(super) resource: Arc<str>,
    pub(super) cost: u64,
    /// Whether it leaves an old version in the ring, which a create does not.
    pub(super) is_change: bool,
}

/// A sum that decays, so that it is about that of the last [`DEFAULT_WINDOW`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecentSum {
    sum: f64,
    at: Option<Instant>,
}

impl RecentSum {
    pub(super) fn get(self, now: Instant) -> f64 {
        let age = now.saturating_duration_since(self.at.unwrap_or(now));
        self.sum * (-age.div_duration_f64(DEFAULT_WINDOW)).exp()
    }

    /// A negative amount takes back an earlier one.
    pub(super) fn add(&mut self, amount: f64, now: Instant) {
        self.sum = (self.get(now) + amount).max(0.0);
        self.at = self.at.max(Some(now));
    }
}

/// The writes of one resource.
#[derive(Debug, Default)]
pub(super) struct Load {
    /// Those that are admitted and have no response yet, even if they still wait for seats.
    pub(super) running: u64,
    /// The cost of the last one that was stored.
    pub(super) last_cost: u64,
    /// 0 until discovery has shown them.
    pub(super) served_versions: u64,
    /// When to count those again.
    pub(super) look_up_at: Option<Instant>,
    stored: RecentSum,
    change_costs: RecentSum,
}

impl Load {
    /// The rings that keep a copy of each write. Every served version has its own.
    pub(super) fn copies(&self) -> u64 {
        self.served_versions.max(1)
    }

    pub(super) fn add_stored(&mut self, write: &Write, now: Instant) {
        self.last_cost = write.cost;
        self.stored.add(1.0, now);
        if write.is_change {
            self.change_costs.add(write.cost as f64, now);
        }
    }

    /// The mean cost of a place in the ring, with the `next` change if there is one. `all_writes`
    /// are those of every writer in [`DEFAULT_WINDOW`].
    pub(super) fn mean_cost(&self, next: Option<u64>, all_writes: f64, now: Instant) -> f64 {
        let costs = self.change_costs.get(now) + next.unwrap_or(0) as f64;
        let writes = self.stored.get(now) + f64::from(u8::from(next.is_some()));
        costs / writes.max(all_writes / COUNTED_PARTS).max(1.0)
    }

    /// This gateway's part of `all_writes`, which are those of every writer in [`DEFAULT_WINDOW`].
    pub(super) fn share_of(&self, all_writes: f64, now: Instant) -> f64 {
        (self.stored.get(now) / all_writes.max(1.0)).min(1.0)
    }

    /// About the cost of the writes in [`DEFAULT_WINDOW`].
    pub(super) fn recent_cost(&self, now: Instant) -> u64 {
        whole((self.stored.get(now) * self.last_cost as f64).max(self.change_costs.get(now)))
    }

    pub(super) fn is_used_within(&self, time: Duration, now: Instant) -> bool {
        self.running > 0 || self.stored.at.is_some_and(|at| now < at + time)
    }
}
