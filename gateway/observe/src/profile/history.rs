//! A week of hourly figures, and the baseline for each hour of the week that is learned from them.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::counts::{Step, rounded};
use super::report::{HourPoint, Peaks};

pub(super) const HOUR: u64 = 3600;
const WEEK_HOURS: usize = 168;

/// An hour that was observed for less than this says too little to learn from.
const OBSERVED_MIN: u64 = 600;

/// The weight of the newest week in a baseline.
const NEWEST_WEIGHT: f32 = 0.3;

/// An hour counts as at most this many times its baseline, so that one flood does not hide the next.
const GROWTH_MAX: f32 = 4.0;

/// Requests and load per second.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Level {
    pub(super) rate: f32,
    pub(super) load: f32,
}

/// The most requests of one verb and resource in one period.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PeakCounts {
    pub(super) lists: u32,
    pub(super) streaming_lists: u32,
    pub(super) writes: u32,
    pub(super) reads: u32,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Hour {
    /// Hours since the Unix epoch.
    number: u64,
    /// How much of it was observed.
    seconds: u64,
    requests: f64,
    load: f64,
    peak_load: f32,
    pub(super) baseline: Option<f32>,
    pub(super) peaks: PeakCounts,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct History {
    pub(super) current: Hour,
    past: VecDeque<Hour>,
    /// By hour of the week, in UTC. Empty until something is learned.
    week: Vec<Option<Level>>,
    /// The second up to which time has been counted as observed.
    #[serde(skip)]
    counted: u64,
}

impl History {
    pub(super) fn new(now: u64) -> Self {
        History {
            current: Hour {
                number: now / HOUR,
                ..Hour::default()
            },
            past: VecDeque::new(),
            week: Vec::new(),
            counted: now,
        }
    }

    /// Adds a finished second, and the mean load of the window that it ends.
    pub(super) fn add(&mut self, second: u64, step: Step, window_load: f32) {
        self.advance(second);
        self.current.requests += f64::from(step.requests);
        self.current.load += f64::from(step.load);
        self.current.peak_load = self.current.peak_load.max(window_load);
    }

    /// Counts the time until `now` as observed.
    pub(super) fn advance(&mut self, now: u64) {
        while self.counted < now {
            let end = now.min((self.counted / HOUR + 1) * HOUR);
            self.current.seconds += end - self.counted;
            self.resume(end);
        }
    }

    /// Goes on at `now` without counting the time between.
    pub(super) fn resume(&mut self, now: u64) {
        self.counted = now;
        let number = now / HOUR;
        if number <= self.current.number {
            return;
        }
        let next = Hour {
            number,
            baseline: self.baseline(now).map(|it| it.load),
            ..Hour::default()
        };
        let ended = std::mem::replace(&mut self.current, next);
        if ended.seconds >= OBSERVED_MIN {
            self.learn(&ended);
        }
        if ended.seconds > 0 {
            self.past.push_back(ended);
        }
        let is_old = |hour: &Hour| number.saturating_sub(hour.number) >= WEEK_HOURS as u64;
        while self.past.front().is_some_and(is_old) {
            self.past.pop_front();
        }
    }

    #[expect(
        clippy::cast_possible_truncation,
        reason = "a baseline needs few digits"
    )]
    fn learn(&mut self, hour: &Hour) {
        let mean = |sum: f64| (sum / hour.seconds as f64) as f32;
        let (rate, load) = (mean(hour.requests), mean(hour.load));
        let blend =
            |old: f32, new: f32| old + NEWEST_WEIGHT * (new.min(GROWTH_MAX * old + 1.0) - old);
        self.week.resize(WEEK_HOURS, None);
        if let Some(slot) = self.week.get_mut(hour_of_week(hour.number)) {
            *slot = Some(slot.map_or(Level { rate, load }, |old| Level {
                rate: blend(old.rate, rate),
                load: blend(old.load, load),
            }));
        }
    }

    /// What earlier weeks had at this hour.
    pub(super) fn baseline(&self, now: u64) -> Option<Level> {
        *self.week.get(hour_of_week(now / HOUR))?
    }

    fn hours(&self) -> impl Iterator<Item = &Hour> {
        self.past.iter().chain([&self.current])
    }

    pub(super) fn peaks(&self) -> Peaks {
        let mut peaks = Peaks::default();
        for it in self.hours().map(|hour| hour.peaks) {
            peaks.lists = peaks.lists.max(it.lists.saturating_add(it.streaming_lists));
            peaks.writes = peaks.writes.max(it.writes);
            peaks.reads = peaks.reads.max(it.reads);
        }
        peaks
    }

    pub(super) fn points(&self, now: u64) -> Vec<HourPoint> {
        let mut history = self.clone();
        history.advance(now);
        let point = |hour: &Hour| HourPoint {
            time: hour.number.saturating_mul(HOUR),
            rate_per_second: rounded(hour.requests / hour.seconds.max(1) as f64),
            load: rounded(hour.load / hour.seconds.max(1) as f64),
            peak_load: rounded(hour.peak_load),
            baseline_load: hour.baseline.map(rounded),
        };
        history.hours().map(point).collect()
    }
}

fn hour_of_week(number: u64) -> usize {
    usize::try_from(number % WEEK_HOURS as u64).unwrap_or(0)
}
