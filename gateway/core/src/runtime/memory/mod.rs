//! Refuses requests before the memory is spent, since the system ends a process that takes more than
//! it is given, with everything that it serves.
//!
//! A thread of its own reads how much is used and sets the level; a request looks at the level, which
//! is one relaxed load, and does nothing else while there is enough. What is refused at which level:
//!
//! | level | refused |
//! | --- | --- |
//! | tight | lists, and what runs long: watches, logs, sessions |
//! | scarce | everything that is not essential |
//! | spent | the same; new connections come in one by one |
//!
//! Essential are probes, leases and the status of nodes, and what a rule exempts: without them nodes
//! are taken for dead, and the load grows. Refusals are 429 with a `Retry-After`. While the level is
//! tight and use hardly grows, some of the refused kinds pass with each reading, by what room there
//! is: memory may be tight for a reason that no refusal mends, such as a large store, and clients
//! must not starve.
//!
//! Reading use does not see what requests that were just let in will take: of those that may take
//! much, no more are let in than still have room (see `crowd.rs`), at whatever level.

mod crowd;
mod level;
mod shed;
mod source;
mod watch;
mod workers;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU32, AtomicU64, Ordering};

use crate::identity::UserInfo;
use crate::request::RequestInfo;
use crate::status::Refusal;

use crowd::Crowd;

pub use crowd::Newcomer;
pub use level::Level;
#[doc(hidden)]
pub use source::Source;
#[doc(hidden)]
pub use watch::watch;
#[doc(hidden)]
pub use workers::give_back;
pub use workers::stir;

/// Of those that have room when memory is tight, which share passes with a reading at which use has
/// hardly grown: if they all stay, use grows, and none pass with the next.
const PASSING_SHARE: u32 = 8;

/// How many pass at the least: some tens a second.
const PASSING_MIN: u32 = 2;

/// Use hardly grows while it does by at most this share of the room in a reading: a store that is
/// written to always grows.
const GROWTH_SHARE: u64 = 64;

/// How much memory the process has, how much of it is used, and what that means for requests.
#[derive(Debug, Default)]
pub struct Memory {
    /// `None` for no limit; nothing is read then.
    limit: Option<u64>,
    used: AtomicU64,
    level: AtomicU8,
    passing: AtomicU32,
    crowd: Crowd,
    shed: [AtomicU64; 4],
}

impl Memory {
    /// Without a limit: everything passes.
    #[must_use]
    pub fn boundless() -> Arc<Self> {
        Arc::default()
    }

    /// Of so many bytes; calm until it is told a reading.
    #[must_use]
    pub fn of(limit: u64) -> Arc<Self> {
        Arc::new(Memory {
            limit: Some(limit),
            crowd: Crowd::new(level::room(limit, 0)),
            ..Memory::default()
        })
    }

    /// The limit, if there is one.
    #[must_use]
    pub fn limit(&self) -> Option<u64> {
        self.limit
    }

    /// Bytes used when last read.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// How much is left.
    #[must_use]
    pub fn level(&self) -> Level {
        Level::from_number(self.level.load(Ordering::Relaxed))
    }

    /// How many requests were refused at each level; while it was calm, for the others they came
    /// with.
    pub fn shed(&self) -> impl Iterator<Item = (Level, u64)> {
        let levels = [Level::Calm, Level::Tight, Level::Scarce, Level::Spent];
        let counts = self.shed.iter().map(|count| count.load(Ordering::Relaxed));
        levels.into_iter().zip(counts)
    }

    /// Notes a reading and the level that it leads to.
    #[doc(hidden)]
    pub fn note(&self, used: u64, level: Level) {
        let before = self.used.swap(used, Ordering::Relaxed);
        if let Some(limit) = self.limit {
            let room = level::room(limit, used);
            let most = self.crowd.read(room);
            let is_still = used.saturating_sub(before) <= room / GROWTH_SHARE;
            let passing = if level == Level::Tight && is_still {
                PASSING_MIN.max(most / PASSING_SHARE)
            } else {
                0
            };
            self.passing.store(passing, Ordering::Relaxed);
        }
        self.level.store(level as u8, Ordering::Relaxed);
    }

    /// Lets a request in, or not; not asked for what a rule exempts. What is returned is to be kept
    /// until the request has ended. `noise` spreads the times after which clients come back.
    ///
    /// # Errors
    /// The refusal to answer with, when too little memory is left for it.
    pub fn enter(
        self: &Arc<Self>,
        info: &RequestInfo,
        noise: u128,
    ) -> Result<Option<Newcomer>, Refusal> {
        if self.limit.is_none() {
            return Ok(None);
        }
        let level = self.level();
        if shed::is_refused(level, info) && !(level == Level::Tight && self.passes()) {
            return Err(self.refuse(level, noise));
        }
        if !shed::needs_room(info) {
            return Ok(None);
        }
        match self.crowd.enter() {
            Some(reading) => Ok(Some(Newcomer::of(self, reading))),
            None if level == Level::Calm => Err(self.refuse(level, noise)),
            // Those few that pass when it is tight.
            None => Ok(None),
        }
    }

    /// As [`Memory::enter`] for an authenticated request, which also spares the control plane's
    /// reads of leases and nodes, and a kubelet's read of its node.
    ///
    /// # Errors
    /// As [`Memory::enter`].
    pub fn enter_as(
        self: &Arc<Self>,
        info: &RequestInfo,
        user: &UserInfo,
        impersonator: Option<&UserInfo>,
        noise: u128,
    ) -> Result<Option<Newcomer>, Refusal> {
        if self.limit.is_some() && impersonator.is_none() && shed::is_essential_from(info, user) {
            return Ok(None);
        }
        self.enter(info, noise)
    }

    fn refuse(&self, level: Level, noise: u128) -> Refusal {
        if let Some(count) = self.shed.get(level as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        shed::refusal(level, noise)
    }

    fn passes(&self) -> bool {
        let take = |left: u32| left.checked_sub(1);
        let (set, fetch) = (Ordering::Relaxed, Ordering::Relaxed);
        self.passing.fetch_update(set, fetch, take).is_ok()
    }
}
