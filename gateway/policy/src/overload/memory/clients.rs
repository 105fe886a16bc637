//! What each client has written lately, and the floor that keeps light writers going.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use sluice_core::identity::UserInfo;
use sluice_core::runtime::bounds::Bound;

use super::apiserver::Shortage;
use super::load::{RecentSum, Write};
use super::ring::DEFAULT_WINDOW;
use crate::overload::etcd::{WRITERS_MAX, whole};

/// The floor is this part of the smallest limit in each window.
const FLOOR_PARTS: u64 = 128;
/// About the cost of the largest object that etcd stores by default.
const FLOOR_MIN: u64 = 24 << 20;
/// A write needs a floor with room for so many like it, which leaves room for smaller ones.
const FLOOR_WRITES: u64 = 8;

/// A client is shown for this long after a write of it found no room.
const SHOWN_FOR: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Client {
    /// The cost of its admitted writes.
    pub(super) usage: RecentSum,
    /// The cost of its writes in the queue.
    pub(super) waiting: u64,
    /// The cost of its last stored write.
    pub(super) last_cost: u64,
    /// Its name, and when a write of it last found no room.
    held: Option<(Arc<UserInfo>, Instant)>,
}

impl Client {
    pub(super) fn demand(&self, now: Instant) -> u64 {
        whole(self.usage.get(now)) + self.waiting
    }
}

#[derive(Debug, Default)]
pub(super) struct Clients {
    /// By a hash of the user's name.
    pub(super) table: HashMap<u64, Client>,
    /// When a write last found no room.
    held_at: Option<Instant>,
    /// The size of a token bucket for the writes beyond the allowances.
    floor: u64,
    /// The time at which that is full again.
    floor_full_at: Option<Instant>,
}

impl Clients {
    pub(super) fn set_smallest_limit(&mut self, limit: u64) {
        self.floor = FLOOR_MIN.max(limit / FLOOR_PARTS);
    }

    /// Whether the floor alone would carry writes of this `cost` in each window.
    pub(super) fn is_light(&self, cost: u64) -> bool {
        cost <= self.floor
    }

    pub(super) fn entry(&mut self, key: u64, now: Instant) -> &mut Client {
        if self.table.len() >= WRITERS_MAX && !self.table.contains_key(&key) {
            Bound::Writers.hit(WRITERS_MAX);
            // The lighter half is forgotten. It would be served first anyway.
            let mut all = Vec::from_iter(self.table.drain());
            all.sort_by_cached_key(|(_, client)| client.demand(now));
            self.table.extend(all.into_iter().skip(WRITERS_MAX / 2));
        }
        self.table.entry(key).or_default()
    }

    /// A client has to leave as much as it has used lately, so a heavy one takes only from a full
    /// bucket, and a light one always finds enough.
    pub(super) fn take_floor(&mut self, write: &Write, shortage: Shortage, now: Instant) -> bool {
        let client = self.table.get(&write.client);
        let usage = client.map_or(0, |client| whole(client.usage.get(now)));
        let cost = write.cost;
        // A few large versions a window would be much of a small ring.
        if shortage == Shortage::Ring && !self.is_light(usage + cost * FLOOR_WRITES) {
            return false;
        }
        let time_of = |amount: u64| {
            let part = amount.min(self.floor) as f64 / self.floor.max(1) as f64;
            DEFAULT_WINDOW.mul_f64(part)
        };
        let full_at = self.floor_full_at.map_or(now, |at| at.max(now));
        let has_enough = full_at + time_of(usage + cost * FLOOR_WRITES) <= now + DEFAULT_WINDOW;
        if has_enough {
            self.floor_full_at = Some(full_at + time_of(cost));
        }
        has_enough
    }

    /// Notes that a write has found no room. Returns whether nobody else has lately.
    pub(super) fn hold(&mut self, key: u64, user: &Arc<UserInfo>, now: Instant) -> bool {
        self.entry(key, now).held = Some((Arc::clone(user), now));
        let before = self.held_at.replace(now);
        before.is_none_or(|at| now >= at + SHOWN_FOR)
    }

    /// The names of those that have lately found no room, the heaviest first.
    pub(super) fn held(&self, now: Instant) -> Vec<&str> {
        let is_recent = |at: Instant| now < at + SHOWN_FOR;
        let mut held = Vec::new();
        if self.held_at.is_some_and(is_recent) {
            held.extend(self.table.values().filter_map(|client| {
                let (user, _) = client.held.as_ref().filter(|(_, at)| is_recent(*at))?;
                Some((Reverse(client.demand(now)), user.name.as_str()))
            }));
        }
        held.sort_unstable();
        held.into_iter().map(|(_, name)| name).collect()
    }
}
