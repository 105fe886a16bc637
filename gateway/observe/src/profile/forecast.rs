//! Daily peaks of the total load, and the trend through them.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::counts::rounded;
use super::report::Forecast;

const DAY: u64 = 86_400;
const DAYS_MAX: usize = 90;

/// The complete days that a trend needs.
const DAYS_MIN: usize = 3;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Peak {
    time: u64,
    load: f32,
}

/// The highest load of each day, in UTC.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct DailyPeaks(VecDeque<Peak>);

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

    /// Today's expected peak and its change per day, by the Theil-Sen estimator: a few days with
    /// floods do not move it.
    fn trend(&self, now: u64) -> Option<(f64, f64)> {
        let complete = self.0.iter().filter(|peak| peak.time / DAY < now / DAY);
        let days: Vec<(f64, f64)> = complete
            .map(|peak| {
                (
                    (peak.time / DAY) as f64 - (now / DAY) as f64,
                    f64::from(peak.load),
                )
            })
            .collect();
        if days.len() < DAYS_MIN {
            return None;
        }
        let slopes = days.iter().flat_map(|a| {
            let later = days.iter().filter(move |b| b.0 > a.0);
            later.map(move |b| (b.1 - a.1) / (b.0 - a.0))
        });
        let slope = median(slopes.collect())?;
        let today = median(days.iter().map(|(day, load)| load - slope * day).collect())?;
        Some((today, slope))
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

fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let (low, high) = (values.len().checked_sub(1)? / 2, values.len() / 2);
    Some(f64::midpoint(*values.get(low)?, *values.get(high)?))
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
