//! Reads `--since` and `--until`.
//!
//! The client turns them into instants, because only it knows the user's time zone, and all replicas
//! must search the same period.

use std::fmt;

use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use sluice_admin_api::query::time_or_age;

#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum PeriodError {
    #[error(
        "{flag}: {text:?} is neither a time nor an age; write 10m, 14:03, '2026-03-01 14:03' or 2026-03-01T14:03:00Z"
    )]
    Invalid { flag: &'static str, text: String },
    #[error("--until ({until:.0}) is before --since ({since:.0}); swap them")]
    Reversed { since: Timestamp, until: Timestamp },
}

/// At least one end is set.
#[derive(Debug, PartialEq)]
pub(super) struct Period {
    pub(super) since: Option<Timestamp>,
    pub(super) until: Option<Timestamp>,
}

impl Period {
    /// `None` if neither flag is given.
    pub(super) fn read(
        since: Option<&str>,
        until: Option<&str>,
        now: Timestamp,
    ) -> Result<Option<Period>, PeriodError> {
        if since.is_none() && until.is_none() {
            return Ok(None);
        }
        Period::in_zone(since, until, now, &TimeZone::system()).map(Some)
    }

    fn in_zone(
        since: Option<&str>,
        until: Option<&str>,
        now: Timestamp,
        zone: &TimeZone,
    ) -> Result<Period, PeriodError> {
        let read = |flag, text: &str, after| {
            span(text.trim(), now, after, zone).ok_or_else(|| PeriodError::Invalid {
                flag,
                text: text.to_owned(),
            })
        };
        let since = since.map(|text| read("--since", text, None)).transpose()?;
        let since = since.map(|(first, _)| first);
        let until = until.map(|text| read("--until", text, since)).transpose()?;
        let until = until.map(|(_, last)| last);
        match since.zip(until) {
            Some((since, until)) if until < since => Err(PeriodError::Reversed { since, until }),
            _ => Ok(Period { since, until }),
        }
    }
}

impl fmt::Display for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.since {
            Some(since) => write!(f, "from {since:.0}")?,
            None => write!(f, "from its start")?,
        }
        match self.until {
            Some(until) => write!(f, " to {until:.0}"),
            None => write!(f, " to now"),
        }
    }
}

/// The first and the last instant of what `text` names, such as a whole minute. A time of day is the
/// first one from `after` on, or else the latest.
fn span(
    text: &str,
    now: Timestamp,
    after: Option<Timestamp>,
    zone: &TimeZone,
) -> Option<(Timestamp, Timestamp)> {
    if let Some(instant) = time_or_age(text, now) {
        return Some((instant, instant));
    }
    // The tap prints its times in UTC, and they can be pasted.
    let (text, zone) = match text.strip_suffix('Z') {
        Some(text) => (text, TimeZone::UTC),
        None => (text, zone.clone()),
    };
    let unit = match text.matches(':').count() {
        _ if text.contains('.') => SignedDuration::from_millis(1),
        0 => SignedDuration::from_hours(24),
        1 => SignedDuration::from_mins(1),
        _ => SignedDuration::from_secs(1),
    };
    let span_from = |start: DateTime| {
        let first = zone.to_timestamp(start).ok()?;
        let next = zone.to_timestamp(start.checked_add(unit).ok()?).ok()?;
        Some((
            first,
            next.checked_sub(SignedDuration::from_micros(1)).ok()?,
        ))
    };
    let Some(time) = time_of_day(text) else {
        // An hour without minutes would stand for a day.
        let is_whole = text.contains(':') || text.len() == "2026-03-01".len();
        return span_from(text.parse().ok().filter(|_| is_whole)?);
    };
    let date = zone.to_datetime(after.unwrap_or(now)).date();
    let (first, last) = span_from(date.to_datetime(time))?;
    match after {
        Some(after) if last < after => span_from(date.tomorrow().ok()?.to_datetime(time)),
        None if first > now => span_from(date.yesterday().ok()?.to_datetime(time)),
        _ => Some((first, last)),
    }
}

/// Reads `9:03` or `14:03:20`. The library would also take `10`, and ignore an offset.
fn time_of_day(text: &str) -> Option<Time> {
    let (hour, rest) = text.split_once(':')?;
    let is_plain = text.chars().all(|c| c.is_ascii_digit() || ":.".contains(c));
    let time = format!("{hour:0>2}:{rest}").parse().ok();
    time.filter(|_| is_plain && !hour.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// At 14:05 on 2 March, two hours east of UTC.
    fn period(since: &str, until: &str) -> Result<String, PeriodError> {
        let now = "2026-03-02T12:05:00Z".parse().unwrap();
        let zone = TimeZone::fixed(jiff::tz::offset(2));
        let [since, until] = [since, until].map(|it| Some(it).filter(|it| *it != "-"));
        let period = Period::in_zone(since, until, now, &zone)?;
        Ok(period.to_string().replace("2026-03-", ""))
    }

    #[test]
    fn times_are_read_as_people_type_them() {
        for (since, until, expected) in [
            ("10m", "-", "02T11:55:00Z to now"),
            ("-", "1h", "its start to 02T11:05:00Z"),
            ("14:03", "14:03", "02T12:03:00Z to 02T12:03:59Z"),
            ("9:03:20", "14:10", "02T07:03:20Z to 02T12:10:59Z"),
            ("23:50", "0:10", "01T21:50:00Z to 01T22:10:59Z"),
            ("12:03:17.412Z", "12:04Z", "02T12:03:17Z to 02T12:04:59Z"),
            ("2026-03-01 14:03", "14:10", "01T12:03:00Z to 01T12:10:59Z"),
            ("2026-03-02", "2026-03-02", "01T22:00:00Z to 02T21:59:59Z"),
            ("2026-03-01T14:03:00-01:00", "-", "01T15:03:00Z to now"),
        ] {
            assert_eq!(period(since, until), Ok(format!("from {expected}")));
        }
    }

    #[test]
    fn an_unclear_time_is_an_error() {
        for text in [
            "",
            "10",
            ":03",
            "25:00",
            "14:03+01:00",
            "2026-03-01 14",
            "noon",
        ] {
            let error = period(text, "-");
            assert!(matches!(error, Err(PeriodError::Invalid { .. })), "{text}");
        }
        let error = period("5m", "10m");
        assert!(matches!(error, Err(PeriodError::Reversed { .. })));
    }
}
