//! A week of hourly figures, and the baseline for each hour of the week that is learned from them.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::counts::{Step, WINDOW, rounded};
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

/// The peaks of one period. The state file stores them as a pair.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(from = "(u64, PeakCounts)", into = "(u64, PeakCounts)")]
struct PeriodPeaks {
    period: u64,
    peaks: PeakCounts,
}

impl From<(u64, PeakCounts)> for PeriodPeaks {
    fn from((period, peaks): (u64, PeakCounts)) -> Self {
        PeriodPeaks { period, peaks }
    }
}

impl From<PeriodPeaks> for (u64, PeakCounts) {
    fn from(recent: PeriodPeaks) -> Self {
        (recent.period, recent.peaks)
    }
}

/// The most requests of one verb and resource in one period.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PeakCounts {
    pub(super) lists: u32,
    pub(super) streaming_lists: u32,
    pub(super) writes: u32,
    pub(super) reads: u32,
    /// Of all verbs and resources.
    #[serde(default)]
    pub(super) stored_bytes: u32,
}

impl PeakCounts {
    fn max(self, other: Self) -> Self {
        PeakCounts {
            lists: self.lists.max(other.lists),
            streaming_lists: self.streaming_lists.max(other.streaming_lists),
            writes: self.writes.max(other.writes),
            reads: self.reads.max(other.reads),
            stored_bytes: self.stored_bytes.max(other.stored_bytes),
        }
    }
}

/// Which periods count toward a peak.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Periods {
    All,
    Unflagged,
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
    peaks: PeakCounts,
    /// Without the periods in which the client was flagged. Where a saved state lacks them, or
    /// nothing was counted yet, `peaks` stands in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unflagged_peaks: Option<PeakCounts>,
    /// The first second of this hour in which a flagged load was accepted as normal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    accepted_at: Option<u64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct History {
    pub(super) current: Hour,
    past: VecDeque<Hour>,
    /// By hour of the week, in UTC. Empty until something is learned.
    week: Vec<Option<Level>>,
    /// By period, the peaks that a flag can still discard: a flood is flagged seconds after it
    /// begins. At most two periods are that recent.
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    recent_peaks: VecDeque<PeriodPeaks>,
    /// The peaks since the load became elevated, which a flag discards as the start of its flood.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    elevated_peaks: Option<PeakCounts>,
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
            counted: now,
            ..History::default()
        }
    }

    /// Adds a finished second, and the mean load of the window that it ends.
    pub(super) fn add(&mut self, second: u64, step: Step, window_load: f32) {
        self.advance(second);
        self.current.requests += f64::from(step.requests);
        self.current.load += f64::from(step.load);
        self.current.peak_load = self.current.peak_load.max(window_load);
    }

    /// Adds the counts that a period has reached in `second`.
    pub(super) fn add_peaks(&mut self, second: u64, counts: PeakCounts, is_flagged: bool) {
        self.advance(second);
        self.keep_older_peaks(second);
        let hour = &mut self.current;
        hour.unflagged_peaks.get_or_insert(hour.peaks);
        hour.peaks = hour.peaks.max(counts);
        let period = second / Peaks::SECONDS;
        match self.recent_peaks.back_mut() {
            _ if is_flagged => {}
            // The newest period is later than this one if the clock was set back.
            Some(newest) if newest.period >= period => newest.peaks = newest.peaks.max(counts),
            _ => self.recent_peaks.push_back(PeriodPeaks {
                period,
                peaks: counts,
            }),
        }
    }

    /// Leaves out the periods that overlap the window in which the client was flagged.
    pub(super) fn discard_recent_peaks(&mut self, second: u64) {
        self.keep_older_peaks(second);
        self.recent_peaks.clear();
        self.elevated_peaks = None;
    }

    /// Records that a flagged load counts as normal from `second` on.
    pub(super) fn accept(&mut self, second: u64) {
        self.current.accepted_at.get_or_insert(second);
    }

    /// When a flagged load was last accepted as normal.
    pub(super) fn accepted_at(&self) -> Option<u64> {
        self.hours().filter_map(|hour| hour.accepted_at).max()
    }

    /// Records whether the load is well above what is usual. A rise that ends without a flag counts.
    pub(super) fn set_elevated(&mut self, is_elevated: bool) {
        if is_elevated {
            self.elevated_peaks.get_or_insert_default();
        } else if let Some(peaks) = self.elevated_peaks.take() {
            self.keep_peaks(peaks);
        }
    }

    fn keep_older_peaks(&mut self, second: u64) {
        let first_recent = second.saturating_sub(WINDOW) / Peaks::SECONDS;
        while let Some(older) = self
            .recent_peaks
            .pop_front_if(|it| it.period < first_recent)
        {
            self.keep_peaks(older.peaks);
        }
    }

    fn keep_peaks(&mut self, peaks: PeakCounts) {
        let hour = &mut self.current;
        let kept = match &mut self.elevated_peaks {
            Some(elevated) => elevated,
            None => hour.unflagged_peaks.get_or_insert(hour.peaks),
        };
        *kept = kept.max(peaks);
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
        self.keep_older_peaks(now);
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
        let rate = mean(hour.requests);
        let load = mean(hour.load);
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

    pub(super) fn peaks(&self, periods: Periods) -> Peaks {
        let of_hours = self.hours().map(|hour| match periods {
            Periods::All => hour.peaks,
            Periods::Unflagged => hour.unflagged_peaks.unwrap_or(hour.peaks),
        });
        let mut peaks = Peaks::default();
        let recent = self.recent_peaks.iter().map(|recent| recent.peaks);
        for counts in of_hours.chain(recent).chain(self.elevated_peaks) {
            peaks.lists = peaks
                .lists
                .max(counts.lists.saturating_add(counts.streaming_lists));
            peaks.writes = peaks.writes.max(counts.writes);
            peaks.reads = peaks.reads.max(counts.reads);
            peaks.stored_bytes = peaks.stored_bytes.max(counts.stored_bytes);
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
