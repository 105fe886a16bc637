//! Decides from the growth of etcd's file which writers are held back. Time is an argument.
//!
//! The file never shrinks by itself, and space that a compaction frees is used first, so only growth
//! shows a danger. A held client is slowed down and not stopped: a stop would end the growth, and each
//! release would then cost more space. Its allowance is in proportion to the space that is left, so
//! the file levels off even if the estimates are low, or other replicas allow the same.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use sluice_core::mode::Mode;

use super::{EtcdSettings, EtcdStatus};

/// A reading costs an apiserver as much as a scrape by Prometheus.
const READ_EVERY: Duration = Duration::from_secs(30);
/// While somebody is held back, or readings fail.
const READ_EVERY_WHEN_ALERT: Duration = Duration::from_secs(10);
/// A reading is early once writes could have taken this part of the free space.
const EARLY_READING_DIVISOR: u64 = 16;
/// After an early reading without growth, so that a nearly full file is not read all the time.
const EARLY_READING_PAUSE: Duration = Duration::from_secs(2);
/// Each reading is of a random member, and the largest raises the alarm. So many readings miss one
/// of three members less than once in a hundred.
const READINGS_KEPT: usize = 12;
/// An older size justifies holding nobody back.
const READING_TTL: Duration = Duration::from_secs(300);

/// The time constant of all rates.
const RATE_SECONDS: f64 = 60.0;
/// Writers are held back if they would fill etcd this soon. A single burst must therefore take a
/// sixth of the free space.
const DANGER_SECONDS: f64 = 300.0;
const WARNING_SECONDS: u64 = 1800;
/// The file grows by more than this replica counts, through other replicas and etcd's overhead.
/// Growth beyond this factor is taken to come from clients that bypass it.
const GROWTH_FACTOR_MAX: f64 = 5.0;

/// The part of the quota at which the allowance becomes a trickle. The rest is for everybody else.
const CEILING: f64 = 0.9;
/// The longest that a replaced revision is kept, by an apiserver's default. The space below the
/// ceiling is spread over this time, and a client is released after as long without a rejection.
const HISTORY: Duration = Duration::from_secs(600);
/// The trickle spreads all free space over a day, so that a client that was fixed gets through and is
/// released. A file that has not grown for [`HISTORY`] has room inside, which allows more.
const TRICKLE_SECONDS: f64 = 86_400.0;
const TRICKLE_SECONDS_WITHOUT_GROWTH: f64 = 3600.0;
/// The allowance that a client can save up.
const BURST_SECONDS: f64 = 10.0;

/// More than the nodes of the largest clusters, in about 2 MB.
pub(super) const WRITERS_MAX: usize = 16_384;
/// A client with less than one such part of the growth is not its cause.
const HELD_MAX: usize = 32;

/// What a client's allowance means for one write.
#[derive(Clone, Copy, Debug)]
pub(super) enum Allowance {
    Unlimited,
    Reserved { bytes: u64 },
    Exceeded { seconds: u64 },
}

/// Bytes per second, as an exponential mean that is updated at each reading.
#[derive(Clone, Copy, Debug, Default)]
struct Rate {
    per_second: f64,
    since_reading: u64,
}

impl Rate {
    fn update(&mut self, seconds: f64) {
        let newest = std::mem::take(&mut self.since_reading) as f64 / seconds;
        self.per_second += (newest - self.per_second) * (1.0 - (-seconds / RATE_SECONDS).exp());
    }

    fn weight(self) -> f64 {
        self.per_second * RATE_SECONDS + self.since_reading as f64
    }
}

#[derive(Debug, Default)]
struct Writer {
    rate: Rate,
    /// The estimate for its next write.
    last_bytes: u64,
}

#[derive(Debug)]
struct Hold {
    /// The bytes that it may store; negative after a large write.
    balance: f64,
    refilled_at: Instant,
    rejected_at: Instant,
}

#[derive(Debug, Default)]
pub(in crate::overload) struct Space {
    settings: Option<EtcdSettings>,
    readings: VecDeque<u64>,
    /// The largest of the readings.
    size: Option<u64>,
    read_at: Option<Instant>,
    tried_at: Option<Instant>,
    grown_at: Option<Instant>,
    is_reading: bool,
    early_pause: Duration,
    error: Option<String>,
    growth: Rate,
    /// Of all writes, also those that are never held back.
    stored: Rate,
    writers: HashMap<Box<str>, Writer>,
    held: BTreeMap<Box<str>, Hold>,
    rejected: u64,
    would_reject: u64,
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "an estimate, which saturates"
)]
fn whole(value: f64) -> u64 {
    value as u64
}

impl Space {
    pub(in crate::overload) fn new(settings: Option<EtcdSettings>) -> Self {
        Space {
            settings,
            ..Space::default()
        }
    }

    /// A change releases all clients, and the next reading judges them anew.
    pub(in crate::overload) fn apply(&mut self, settings: Option<EtcdSettings>) {
        if settings != self.settings {
            (self.settings, self.tried_at) = (settings, None);
            self.held.clear();
        }
    }

    fn mode(&self) -> Mode {
        self.settings.map_or(Mode::Off, |settings| settings.mode)
    }

    fn quota(&self) -> Option<u64> {
        self.settings?.quota
    }

    /// `None` also beyond the quota: either etcd rejects writes itself, or its quota was raised.
    fn free(&self) -> Option<u64> {
        self.quota()?.checked_sub(self.size.unwrap_or(0))
    }

    /// The bytes per second that each held client may store; `None` if there is none.
    fn allowance(&self, now: Instant) -> Option<f64> {
        if self.held.is_empty() {
            return None;
        }
        let below_ceiling = self.quota()? as f64 * CEILING - self.size? as f64;
        let trickle_seconds = match now < self.grown_at? + HISTORY {
            true => TRICKLE_SECONDS,
            false => TRICKLE_SECONDS_WITHOUT_GROWTH,
        };
        let trickle = self.free()? as f64 / trickle_seconds;
        Some(trickle.max(below_ceiling / HISTORY.as_secs_f64()) / self.held.len() as f64)
    }

    pub(super) fn reserve(&mut self, client: &str, now: Instant) -> Allowance {
        let (Some(per_second), Some(hold)) = (self.allowance(now), self.held.get_mut(client))
        else {
            return Allowance::Unlimited;
        };
        let seconds = now
            .saturating_duration_since(hold.refilled_at)
            .as_secs_f64();
        hold.balance = (hold.balance + per_second * seconds).min(per_second * BURST_SECONDS);
        hold.refilled_at = hold.refilled_at.max(now);
        if hold.balance <= 0.0 {
            let seconds = whole(((1.0 - hold.balance) / per_second).ceil());
            return Allowance::Exceeded { seconds };
        }
        // In advance, so that concurrent writes see each other.
        let bytes = self
            .writers
            .get(client)
            .map_or(0, |writer| writer.last_bytes);
        hold.balance -= bytes as f64;
        Allowance::Reserved { bytes }
    }

    pub(super) fn count_rejection(&mut self, client: &str, now: Instant) {
        match self.mode() {
            Mode::Observe => self.would_reject += 1,
            _ => self.rejected += 1,
        }
        if let Some(hold) = self.held.get_mut(client) {
            hold.rejected_at = now;
        }
    }

    pub(super) fn record(&mut self, client: Option<&str>, bytes: u64, allowance: Allowance) {
        self.stored.since_reading = self.stored.since_reading.saturating_add(bytes);
        let Some(client) = client else { return };
        if let Allowance::Reserved { bytes: reserved } = allowance
            && let Some(hold) = self.held.get_mut(client)
        {
            hold.balance += reserved as f64 - bytes as f64;
        }
        let add = |writer: &mut Writer| {
            writer.rate.since_reading = writer.rate.since_reading.saturating_add(bytes);
            writer.last_bytes = bytes;
        };
        if let Some(writer) = self.writers.get_mut(client) {
            return add(writer);
        }
        if self.writers.len() >= WRITERS_MAX {
            let mut all = Vec::from_iter(self.writers.drain());
            all.sort_unstable_by(|a, b| b.1.rate.weight().total_cmp(&a.1.rate.weight()));
            self.writers.extend(all.into_iter().take(WRITERS_MAX / 2));
        }
        add(self.writers.entry(client.into()).or_default());
    }

    pub(super) fn needs_early_reading(&self) -> bool {
        self.free()
            .is_some_and(|free| self.stored.since_reading > free / EARLY_READING_DIVISOR)
    }

    pub(super) fn start_reading(&mut self, now: Instant) -> bool {
        if self.settings.is_none() || self.is_reading {
            return false;
        }
        let pause = if self.needs_early_reading() {
            self.early_pause
        } else if self.error.is_some() || !self.held.is_empty() {
            READ_EVERY_WHEN_ALERT
        } else {
            READ_EVERY
        };
        self.is_reading = self.tried_at.is_none_or(|tried| now >= tried + pause);
        self.is_reading
    }

    pub(super) fn finish_reading(&mut self, size: Result<u64, String>, now: Instant) {
        if self.read_at.is_some_and(|read| now >= read + READING_TTL) {
            *self = Space {
                rejected: self.rejected,
                would_reject: self.would_reject,
                ..Space::new(self.settings)
            };
        }
        (self.is_reading, self.tried_at) = (false, Some(now));
        match size {
            Ok(size) => {
                self.error = None;
                self.update_rates(size, now);
                self.update_holds(now);
            }
            Err(error) => {
                // An apiserver that keeps failing must not be asked more often for it.
                self.early_pause = match self.error.replace(error) {
                    Some(_) => READ_EVERY_WHEN_ALERT,
                    None => Duration::ZERO,
                };
            }
        }
    }

    fn update_rates(&mut self, size: u64, now: Instant) {
        let grown = size.saturating_sub(self.size.unwrap_or(size));
        if grown > 0 {
            self.grown_at = Some(now);
        }
        let was_in_vain = self.size.is_some() && grown == 0 && self.needs_early_reading();
        self.early_pause = if was_in_vain {
            EARLY_READING_PAUSE
        } else {
            Duration::ZERO
        };
        self.readings.truncate(READINGS_KEPT - 1);
        self.readings.push_front(size);
        self.size = self.readings.iter().copied().max();

        // What was stored before the first reading has an unknown age, and gets no weight.
        let since = |read| now.saturating_duration_since(read).as_secs_f64().max(0.001);
        let seconds = self.read_at.replace(now).map_or(f64::INFINITY, since);
        self.growth.since_reading = grown;
        self.growth.update(seconds);
        self.stored.update(seconds);
        self.writers.retain(|_, writer| {
            writer.rate.update(seconds);
            writer.rate.per_second >= 1.0
        });
    }

    /// Holds back the heaviest writers, until the others' part of the growth is no danger.
    fn update_holds(&mut self, now: Instant) {
        let Some(free) = self.free().filter(|_| self.mode() != Mode::Off) else {
            return self.held.clear();
        };
        self.held.retain(|_, hold| now < hold.rejected_at + HISTORY);
        let factor = self.growth.per_second / self.stored.per_second.max(1.0);
        let factor = factor.min(GROWTH_FACTOR_MAX);
        let growth_min = self.growth.per_second / HELD_MAX as f64;
        while self.held.len() < HELD_MAX {
            let others = self
                .writers
                .iter()
                .filter(|(name, _)| !self.held.contains_key(*name));
            let rates = others.map(|(name, writer)| (name, writer.rate.per_second));
            let sum: f64 = rates.clone().map(|(_, rate)| rate).sum();
            if sum * factor * DANGER_SECONDS <= free as f64 {
                return;
            }
            let causes = rates.filter(|(_, rate)| rate * factor >= growth_min);
            let Some((heaviest, _)) = causes.max_by(|a, b| a.1.total_cmp(&b.1)) else {
                return;
            };
            let hold = Hold {
                balance: 0.0,
                refilled_at: now,
                rejected_at: now,
            };
            self.held.insert(heaviest.clone(), hold);
        }
    }

    pub(super) fn status(&self) -> Option<EtcdStatus> {
        let (settings, growth) = (self.settings?, whole(self.growth.per_second));
        let sizes = settings.quota.zip(self.size);
        let seconds_until_full = sizes.and_then(|(quota, size)| match quota.saturating_sub(size) {
            0 => Some(0),
            free => free.checked_div(growth),
        });
        Some(EtcdStatus {
            mode: settings.mode.as_str().to_owned(),
            size_bytes: self.size,
            quota_bytes: settings.quota,
            growth_bytes_per_second: growth,
            seconds_until_full,
            filling: seconds_until_full.is_some_and(|seconds| seconds < WARNING_SECONDS),
            error: self.error.clone(),
            held_clients: self.held.keys().map(ToString::to_string).collect(),
            rejected: self.rejected,
            would_reject: self.would_reject,
        })
    }
}
