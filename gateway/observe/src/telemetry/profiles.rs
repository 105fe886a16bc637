//! The metrics of client profiles, read from them at each scrape.

use opentelemetry::metrics::Meter;

use super::gauges::{Reading, register_one};
use crate::profile::{Counters, Profiles};

pub(super) fn register(meter: &Meter, profiles: &Profiles) {
    let add = |name: &'static str, read: fn(Counters) -> u64| {
        let profiles = profiles.clone();
        register_one(meter, name, move || {
            let value = read(profiles.counters());
            let labels = Vec::new();
            vec![Reading { value, labels }]
        });
    };
    add("sluice_profile_clients", |it| it.clients);
    add("sluice_profile_evictions_total", |it| it.evicted);
    add("sluice_profile_anomalous_clients", |it| it.anomalous);
    add("sluice_profile_anomalies_total", |it| it.anomalies);
}
