//! Maps memory usage to a pressure level, with hysteresis.
//!
//! ```text
//!   calm --75 %--> tight --85 %--> scarce --95 %--> spent
//!        <-70 %--        <-80 %--         <-90 %--          each after 500 ms below
//! ```
//! A level starts at the first sample that reaches it, because memory can fill very quickly. It
//! ends only after samples have stayed well below it.

use std::time::{Duration, Instant};

/// The memory pressure level, lowest first. Logs and metrics use these names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Level {
    /// No pressure: usage is below 75 % of the limit.
    #[default]
    Calm,
    /// Moderate pressure, from 75 %. Lists and long-running requests are rejected.
    Tight,
    /// High pressure, from 85 %. Only essential requests are admitted.
    Scarce,
    /// Critical pressure, from 95 %. As `Scarce`, and new connections are also throttled.
    Spent,
}

impl Level {
    /// The level's name in logs and metrics.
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

/// The usage at which each level starts, in percent of the limit. The 10 % steps leave headroom for
/// admitted requests to keep growing.
const THRESHOLDS: [(u64, Level); 3] = [(95, Level::Spent), (85, Level::Scarce), (75, Level::Tight)];

/// The usage that reservations can fill up to, in percent of the limit. `Scarce` starts there.
const RESERVABLE_PERCENT: u64 = 85;

/// How far below its threshold a level ends, in percent of the limit.
const HYSTERESIS_PERCENT: u64 = 5;

/// How long usage must stay that low, because responses finish in bursts.
const RECOVERY_DELAY: Duration = Duration::from_millis(500);

/// Tracks the level across samples.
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

    pub(super) fn set_limit(&mut self, limit: u64) {
        self.limit = limit.max(1);
    }

    /// Records a sample and returns the new level.
    pub(super) fn read(&mut self, used: u64, now: Instant) -> Level {
        let percent = self.percent(used);
        let reached = level_at(percent);
        // The highest level that this sample would sustain.
        let sustained = level_at(percent.saturating_add(HYSTERESIS_PERCENT));
        if reached >= self.level {
            self.level = reached;
            self.below_since = None;
        } else if sustained >= self.level {
            self.below_since = None;
        } else {
            let since = *self.below_since.get_or_insert(now);
            if now.saturating_duration_since(since) >= RECOVERY_DELAY {
                self.level = sustained;
                self.below_since = None;
            }
        }
        self.level
    }

    /// Whether usage is high enough to sample more often.
    pub(super) fn is_near(&self, used: u64) -> bool {
        self.percent(used) >= 50
    }

    fn percent(&self, used: u64) -> u64 {
        used.saturating_mul(100) / self.limit
    }
}

/// The bytes available for reservations when `used` bytes are in use.
pub(super) fn room(limit: u64, used: u64) -> u64 {
    (limit / 100)
        .saturating_mul(RESERVABLE_PERCENT)
        .saturating_sub(used)
}

fn level_at(percent: u64) -> Level {
    let reached = THRESHOLDS
        .iter()
        .find(|(threshold, _)| percent >= *threshold);
    reached.map_or(Level::Calm, |(_, level)| *level)
}
