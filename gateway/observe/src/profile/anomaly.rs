//! Decides when a client's load is abnormal, and puts that into words.

use sluice_core::request::Verb;

use super::counts::{Meter, WINDOW, rounded};
use super::engine::Settings;
use super::report::Anomaly;
use super::row::Row;

/// The seconds of the window that must be busy. A single burst is how informers start.
const BUSY_SECONDS_MIN: usize = 3;

/// The share of all load at which a client without a baseline stands out.
const SHARE_MIN: f32 = 0.25;

/// Keeps the factor of a client that is almost always idle in a readable range.
const BASELINE_MIN: f32 = 0.1;

/// How long a flag stays after the load has dropped, so that it does not flicker.
pub(super) const LINGER: u64 = 10;

/// A client that is flagged.
#[derive(Clone, Debug)]
pub(super) struct Flag {
    pub(super) anomaly: Anomaly,
    pub(super) peak: f32,
    pub(super) last_abnormal: u64,
}

/// An abnormal load.
#[derive(Clone, Copy)]
pub(super) struct Excess {
    pub(super) load: f32,
    factor: Option<f32>,
    share: f32,
}

impl Excess {
    /// Examines the window that ends with `second`, in which all clients made `total_load`.
    pub(super) fn find(
        meter: &Meter,
        second: u64,
        baseline: Option<f32>,
        total_load: f32,
        settings: &Settings,
    ) -> Option<Self> {
        let sum = meter.sum(second).load;
        let threshold = settings
            .min_load
            .max(baseline.unwrap_or(0.0) * settings.factor);
        let share = sum / total_load.max(1.0);
        if sum < threshold * WINDOW as f32 || (baseline.is_none() && share < SHARE_MIN) {
            return None;
        }
        let is_busy = |load: &f32| *load >= threshold / 2.0;
        if meter
            .window(second)
            .map(|it| it.load)
            .filter(is_busy)
            .count()
            < BUSY_SECONDS_MIN
        {
            return None;
        }
        // The window may still contain seconds from before the flood.
        let newest = meter.window(second).take(2).map(|it| it.load).sum::<f32>() / 2.0;
        let load = newest.max(sum / WINDOW as f32);
        Some(Excess {
            load,
            factor: baseline.map(|it| load / it.max(BASELINE_MIN)),
            share,
        })
    }

    /// Describes it by the client's heaviest row.
    pub(super) fn describe(self, row: Option<&Row>, since: u64) -> Anomaly {
        let what = row.map_or_else(
            || "sends requests".to_owned(),
            |row| format!("{} {}", action(row.verb), row.resource.escape_debug()),
        );
        let mut reason = match self.factor {
            Some(factor) => format!("{what} {factor:.0}x its baseline"),
            None => format!(
                "{what} with {:.0}% of all load and no baseline yet",
                self.share * 100.0
            ),
        };
        if row
            .and_then(|it| it.last_shape)
            .is_some_and(|it| it.is_unpaged)
        {
            reason += ", unpaged";
        }
        match row.map_or(0, |it| it.sources.count()) {
            0 => {}
            1 => reason += ", from 1 source",
            count => reason += &format!(", from {count} sources"),
        }
        Anomaly {
            reason,
            since,
            factor: self.factor.map(rounded),
        }
    }
}

fn action(verb: Verb) -> &'static str {
    match verb {
        Verb::Get => "gets",
        Verb::List => "lists",
        Verb::Watch => "watches",
        Verb::Create => "creates",
        Verb::Update => "updates",
        Verb::Patch => "patches",
        Verb::Delete | Verb::DeleteCollection => "deletes",
        _ => "requests",
    }
}
