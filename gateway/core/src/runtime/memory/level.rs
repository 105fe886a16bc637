//! From how much memory is used to how much has to be refused; pure.
//!
//! ```text
//!   calm --75 %--> tight --85 %--> scarce --95 %--> spent
//!        <-70 %--        <-80 %--         <-90 %--          each after half a second below
//! ```
//! A level is entered at the first reading that is up there, for memory fills within moments, and
//! left when readings have stayed well below it.

use std::time::{Duration, Instant};

/// How much memory is left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Level {
    /// Enough.
    #[default]
    Calm,
    /// Not for what needs much, or for long.
    Tight,
    /// For what is essential.
    Scarce,
    /// As before, and not for a crowd of new connections either.
    Spent,
}

impl Level {
    /// The level's word.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Level::Calm => "calm",
            Level::Tight => "tight",
            Level::Scarce => "scarce",
            Level::Spent => "spent",
        }
    }

    pub(super) fn from_number(number: u8) -> Self {
        match number {
            0 => Level::Calm,
            1 => Level::Tight,
            2 => Level::Scarce,
            _ => Level::Spent,
        }
    }
}

/// Where levels begin, in per cent of the limit. What is under way when one begins still grows, by
/// at most what connections may hold; each tenth is the room for that.
const BEGINS: [(u64, Level); 3] = [(95, Level::Spent), (85, Level::Scarce), (75, Level::Tight)];

/// Up to where requests that were just let in may fill it, in per cent of the limit: where
/// everything would be refused that is not essential.
const FILLS: u64 = 85;

/// How far below its beginning a level ends, in per cent of the limit.
const SLACK: u64 = 5;

/// How long readings have to be below a level before it ends: answers end in bursts.
const ENDS_AFTER: Duration = Duration::from_millis(500);

/// The level by the readings so far.
#[derive(Debug)]
pub(super) struct Levels {
    limit: u64,
    level: Level,
    below_since: Option<Instant>,
}

impl Levels {
    pub(super) fn new(limit: u64) -> Self {
        Levels {
            limit: limit.max(1),
            level: Level::Calm,
            below_since: None,
        }
    }

    /// The level once `used` bytes were read at `now`.
    pub(super) fn read(&mut self, used: u64, now: Instant) -> Level {
        let share = self.share(used);
        let reached = at(share);
        // What the reading still holds up.
        let held = at(share.saturating_add(SLACK));
        if reached >= self.level {
            self.level = reached;
            self.below_since = None;
        } else if held >= self.level {
            self.below_since = None;
        } else {
            let since = *self.below_since.get_or_insert(now);
            if now.saturating_duration_since(since) >= ENDS_AFTER {
                self.level = held;
                self.below_since = None;
            }
        }
        self.level
    }

    /// Whether so much is used that the next reading should come soon.
    pub(super) fn is_near(&self, used: u64) -> bool {
        self.share(used) >= 50
    }

    fn share(&self, used: u64) -> u64 {
        used.saturating_mul(100) / self.limit
    }
}

/// Bytes that what was just let in may take in all, once `used` bytes were read.
pub(super) fn room(limit: u64, used: u64) -> u64 {
    (limit / 100).saturating_mul(FILLS).saturating_sub(used)
}

fn at(share: u64) -> Level {
    let reached = BEGINS.iter().find(|(begins, _)| share >= *begins);
    reached.map_or(Level::Calm, |(_, level)| *level)
}
