//! `changeWindow`: fields that change only at certain times of the week.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::object::{items, text};
use super::spec::{Invalid, WindowSpec};

/// Where workloads, cron jobs and pods keep their pod spec.
const POD_SPECS: [&str; 3] = [
    "/spec/template/spec",
    "/spec/jobTemplate/spec/template/spec",
    "/spec",
];

const DAYS: [&str; 7] = ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"];

pub(super) struct Schedule {
    fields: Vec<String>,
    zone: TimeZone,
    windows: Vec<WindowSpec>,
    /// The windows, for messages.
    description: String,
}

impl Schedule {
    pub(super) fn compile(
        fields: &[String],
        zone_name: &str,
        windows: &[WindowSpec],
    ) -> Result<Self, Invalid> {
        let zone = TimeZone::get(zone_name).map_err(|_| Invalid::TimeZone(zone_name.to_owned()))?;
        let described: Vec<String> = windows.iter().map(describe).collect();
        Ok(Schedule {
            fields: fields.to_vec(),
            zone,
            windows: windows.to_vec(),
            description: format!("{} in {zone_name}", described.join("; ")),
        })
    }

    /// Why the change is not allowed now.
    pub(super) fn check(&self, old: &Value, new: &Value, now: Duration) -> Option<String> {
        let field = self.fields.iter().find(|it| is_changed(it, old, new))?;
        let windows = &self.description;
        (!self.is_open(now)).then(|| format!("it changes {field} outside the window ({windows})"))
    }

    fn is_open(&self, now: Duration) -> bool {
        let now = SignedDuration::try_from(now).and_then(Timestamp::from_duration);
        let Ok(local) = now.map(|it| self.zone.to_datetime(it)) else {
            return false;
        };
        let today = local.weekday().to_monday_zero_offset().unsigned_abs();
        let minute =
            u16::from(local.hour().unsigned_abs()) * 60 + u16::from(local.minute().unsigned_abs());
        self.windows.iter().any(|window| {
            let opens_on = |day: u8| window.days.is_empty() || window.days.contains(&day);
            if window.from < window.to {
                opens_on(today) && (window.from..window.to).contains(&minute)
            } else {
                (opens_on(today) && minute >= window.from)
                    || (opens_on((today + 6) % 7) && minute < window.to)
            }
        })
    }
}

fn describe(window: &WindowSpec) -> String {
    let days = window
        .days
        .iter()
        .filter_map(|it| DAYS.get(usize::from(*it)));
    let mut days = days.copied().collect::<Vec<_>>().join(",");
    if days.is_empty() {
        days.push_str("daily");
    }
    let time = |minutes: u16| format!("{:02}:{:02}", minutes / 60, minutes % 60);
    format!("{days} {}-{}", time(window.from), time(window.to))
}

/// A field with a dot is a path from the root, and one without is a field of every container.
fn is_changed(field: &str, old: &Value, new: &Value) -> bool {
    if field.contains('.') {
        let pointer = format!("/{}", field.trim_start_matches('.').replace('.', "/"));
        return old.pointer(&pointer) != new.pointer(&pointer);
    }
    of_containers(old, field) != of_containers(new, field)
}

fn of_containers<'a>(object: &'a Value, field: &str) -> BTreeMap<&'a str, &'a Value> {
    let mut found = BTreeMap::new();
    if let Some(spec) = POD_SPECS.iter().find_map(|it| object.pointer(it)) {
        for container in items(spec, "/containers")
            .iter()
            .chain(items(spec, "/initContainers"))
        {
            found.extend(
                container
                    .get(field)
                    .map(|it| (text(container, "/name"), it)),
            );
        }
    }
    found
}
