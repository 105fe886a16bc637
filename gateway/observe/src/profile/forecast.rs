//! Daily peaks of the total load, and the trend through them.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::counts::rounded;
use super::report::Forecast;

const DAY: u64 = 86_400;
const DAYS_MAX: usize = 90;

const WEEK_DAYS: u64 = 7;

/// The complete days that a trend needs: each day of the week twice.
const DAYS_MIN: usize = 14;

/// The share of the comparisons that must agree on a direction. Less is noise.
const AGREEMENT_MIN: f64 = 0.8;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Peak {
    time: u64,
    load: f32,
}

/// The highest load of each day, in UTC.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct DailyPeaks(VecDeque<Peak>);

/// The peak load of a complete day.
struct PastDay {
    /// In days before today.
    age: u64,
    load: f64,
}

impl DailyPeaks {
    pub(super) fn add(&mut self, time: u64, load: f32) {
        match self.0.back_mut() {
            Some(last) if last.time / DAY >= time / DAY => {
                if load > last.load {
                    *last = Peak {
                        time: time.max(last.time),
                        load,
                    };
                }
            }
            _ => self.0.push_back(Peak { time, load }),
        }
        if self.0.len() > DAYS_MAX {
            self.0.pop_front();
        }
    }

    /// The expected peak of the busiest weekday as of today, and its change per day, by the seasonal
    /// Theil-Sen estimator. It compares only equal weekdays, and a few floods do not move it.
    fn trend(&self, now: u64) -> Option<(f64, f64)> {
        let complete = self.0.iter().filter(|peak| peak.time / DAY < now / DAY);
        let days = Vec::from_iter(complete.map(|peak| PastDay {
            age: now / DAY - peak.time / DAY,
            load: f64::from(peak.load),
        }));
        if days.len() < DAYS_MIN {
            return None;
        }
        let same_weekday = |age: u64| {
            days.iter()
                .filter(move |day| day.age % WEEK_DAYS == age % WEEK_DAYS)
        };
        let slopes = Vec::from_iter(days.iter().flat_map(|&PastDay { age, load }| {
            let later = same_weekday(age).filter(move |day| day.age < age);
            later.map(move |day| (day.load - load) / (age - day.age) as f64)
        }));
        let typical = median(slopes.clone())?;
        let agreeing = slopes
            .iter()
            .filter(|slope| **slope * typical > 0.0)
            .count();
        let is_trend = agreeing as f64 >= slopes.len() as f64 * AGREEMENT_MIN;
        let slope = if is_trend { typical } else { 0.0 };
        let as_of_today = |day: &PastDay| day.load + slope * day.age as f64;
        let levels =
            (0..WEEK_DAYS).filter_map(|age| median(same_weekday(age).map(as_of_today).collect()));
        Some((levels.reduce(f64::max)?, slope))
    }

    pub(super) fn forecast(&self, now: u64, capacity: Option<f64>) -> Forecast {
        let peak = self.0.iter().max_by(|a, b| a.load.total_cmp(&b.load));
        let trend = self.trend(now);
        let ahead =
            |days: f64| trend.map(|(today, slope)| rounded((today + slope * days).max(0.0)));
        let days_until_capacity = trend.zip(capacity).and_then(|((today, slope), capacity)| {
            if today >= capacity {
                return Some(0.0);
            }
            (slope > 0.0).then(|| ((capacity - today) / slope).round())
        });
        let mut forecast = Forecast {
            observed_days: self.0.len() as u64,
            peak_load: peak.map_or(0.0, |it| rounded(it.load)),
            peak_time: peak.map_or(now, |it| it.time),
            trend_per_day: trend.map(|(_, slope)| rounded(slope)),
            peak_in_30_days: ahead(30.0),
            peak_in_90_days: ahead(90.0),
            capacity,
            days_until_capacity,
            summary: String::new(),
        };
        forecast.summary = summary(&forecast);
        forecast
    }
}

/// Of two middle values the lower, since the higher may be a flood.
fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len().checked_sub(1)? / 2).copied()
}

fn summary(forecast: &Forecast) -> String {
    let peak = format!("The highest load was {:.0}/s.", forecast.peak_load);
    let Some((trend, ahead)) = forecast.trend_per_day.zip(forecast.peak_in_30_days) else {
        return format!("{peak} A trend needs {DAYS_MIN} complete days of history.");
    };
    let capacity = match (forecast.capacity, forecast.days_until_capacity) {
        (None, _) => String::new(),
        (Some(capacity), None) => format!(" It stays below the capacity of {capacity:.0}/s."),
        (Some(capacity), Some(days)) if days < 1.0 => {
            format!(" It has reached the capacity of {capacity:.0}/s.")
        }
        (Some(capacity), Some(days)) => {
            format!(" It reaches the capacity of {capacity:.0}/s in {days:.0} days.")
        }
    };
    format!(
        "{peak} The daily peak changes by {trend:+.1}/s a day, to {ahead:.0}/s in 30 days.{capacity}"
    )
}
