//! The metrics of client profiles, read from them at each scrape.

use opentelemetry::metrics::Meter;

use super::gauges::{Reading, register_one};
use super::names;
use crate::profile::{Counters, Profiles};

pub(super) fn register(meter: &Meter, profiles: &Profiles) {
    let add = |name: &'static str, read: fn(Counters) -> u64| {
        let profiles = profiles.clone();
        register_one(meter, name, name.ends_with("_total"), move || {
            let (value, labels) = (read(profiles.counters()), Vec::new());
            vec![Reading { value, labels }]
        });
    };
    add(names::PROFILE_CLIENTS, |it| it.clients);
    add(names::PROFILE_EVICTED, |it| it.evicted);
    add(names::PROFILE_ANOMALOUS, |it| it.anomalous);
    add(names::PROFILE_ANOMALIES, |it| it.anomalies);
}
