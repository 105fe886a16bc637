//! The metrics of overload protection, which are read from each policy's status.

use std::sync::Arc;

use arc_swap::ArcSwap;
use sluice_observe::telemetry::{Reading, Telemetry};
use sluice_policy::overload::{
    ApiserverMemory, EndpointStatus, EtcdStatus, LaneStatus, MemoryStatus, Status,
};

use super::gauges::reading;
use super::overload::status;
use crate::snapshot::RoutingSnapshot;

/// The series of one metric for one policy.
type Read = fn(&Status) -> Vec<Reading>;

pub(super) fn register(telemetry: &Telemetry, snapshot: Arc<ArcSwap<RoutingSnapshot>>) {
    let observe = |name, read: Read| {
        let snapshot = Arc::clone(&snapshot);
        telemetry.observe(name, move || {
            status(&snapshot.load()).iter().flat_map(read).collect()
        });
    };
    register_seats(observe);
    register_etcd(observe);
    register_memory(observe);
}

fn register_seats(observe: impl Fn(&'static str, Read)) {
    observe("sluice_overload_active", |it| {
        vec![reading(it.overloaded.into(), &[("cluster", &it.cluster)])]
    });
    observe("sluice_overload_limit_seats", |it| {
        per_endpoint(it, |endpoint| endpoint.limit)
    });
    observe("sluice_overload_used_seats", |it| {
        per_endpoint(it, |endpoint| endpoint.in_use)
    });
    observe("sluice_overload_waiting_requests", |it| {
        per_lane(it, |lane| lane.waiting)
    });
    observe("sluice_overload_queued_total", |it| {
        per_lane(it, |lane| lane.queued)
    });
    observe("sluice_overload_rejected_total", |it| {
        per_lane(it, |lane| lane.rejected)
    });
    observe("sluice_overload_waits_total", ended_waits);
    observe("sluice_overload_would_queue_total", |it| {
        per_lane(it, |lane| lane.would_queue)
    });
    observe("sluice_overload_would_reject_total", |it| {
        per_lane(it, |lane| lane.would_reject)
    });
}

fn register_etcd(observe: impl Fn(&'static str, Read)) {
    observe("sluice_etcd_size_bytes", |it| {
        of_etcd(it, |etcd| etcd.size_bytes)
    });
    observe("sluice_etcd_quota_bytes", |it| {
        of_etcd(it, |etcd| etcd.quota_bytes)
    });
    observe("sluice_etcd_until_full_seconds", |it| {
        of_etcd(it, |etcd| etcd.seconds_until_full)
    });
    observe("sluice_etcd_held_clients", |it| {
        of_etcd(it, |etcd| Some(etcd.held_clients.len() as u64))
    });
    observe("sluice_etcd_rejected_writes_total", |it| {
        of_etcd(it, |etcd| Some(etcd.rejected))
    });
    observe("sluice_etcd_would_reject_writes_total", |it| {
        of_etcd(it, |etcd| Some(etcd.would_reject))
    });
}

fn register_memory(observe: impl Fn(&'static str, Read)) {
    observe("sluice_apiserver_memory_used_bytes", |status| {
        per_apiserver(status, |apiserver| apiserver.used_bytes)
    });
    observe("sluice_apiserver_memory_limit_bytes", |status| {
        per_apiserver(status, |apiserver| Some(apiserver.limit_bytes))
    });
    observe("sluice_apiserver_memory_held_clients", |status| {
        of_memory(status, |memory| memory.held_count)
    });
    observe("sluice_apiserver_memory_delayed_writes_total", |status| {
        of_memory(status, |memory| memory.delayed)
    });
    observe("sluice_apiserver_memory_rejected_writes_total", |status| {
        of_memory(status, |memory| memory.rejected)
    });
    observe(
        "sluice_apiserver_memory_would_hold_writes_total",
        |status| of_memory(status, |memory| memory.would_hold),
    );
}

fn per_endpoint(status: &Status, value: fn(&EndpointStatus) -> u64) -> Vec<Reading> {
    let read = |endpoint: &EndpointStatus| {
        let labels = [
            ("cluster", status.cluster.as_str()),
            ("endpoint", &*endpoint.endpoint),
            ("subset", endpoint.subset.as_deref().unwrap_or_default()),
        ];
        reading(value(endpoint), &labels)
    };
    status.endpoints.iter().map(read).collect()
}

fn per_lane(status: &Status, value: fn(&LaneStatus) -> u64) -> Vec<Reading> {
    let cluster = ("cluster", status.cluster.as_str());
    let read = |it: &LaneStatus| reading(value(it), &[cluster, ("lane", &it.lane)]);
    status.lanes.iter().map(read).collect()
}

fn ended_waits(status: &Status) -> Vec<Reading> {
    let mut readings = Vec::new();
    for wait in &status.waits {
        for (result, count) in [
            ("admitted", wait.admitted),
            ("rejected", wait.rejected),
            ("cancelled", wait.cancelled),
        ] {
            let labels = [
                ("cluster", status.cluster.as_str()),
                ("reason", wait.reason.as_str()),
                ("result", result),
            ];
            readings.push(reading(count, &labels));
        }
    }
    readings
}

fn of_etcd(status: &Status, value: fn(&EtcdStatus) -> Option<u64>) -> Vec<Reading> {
    let value = status.etcd.as_ref().and_then(value);
    Vec::from_iter(value.map(|value| reading(value, &[("cluster", &status.cluster)])))
}

fn per_apiserver(status: &Status, value: fn(&ApiserverMemory) -> Option<u64>) -> Vec<Reading> {
    let cluster = ("cluster", status.cluster.as_str());
    let read = |apiserver: &ApiserverMemory| {
        let labels = [cluster, ("endpoint", apiserver.endpoint.as_str())];
        Some(reading(value(apiserver)?, &labels))
    };
    status.memory.apiservers.iter().filter_map(read).collect()
}

fn of_memory(status: &Status, value: fn(&MemoryStatus) -> u64) -> Vec<Reading> {
    let labels = [("cluster", status.cluster.as_str())];
    vec![reading(value(&status.memory), &labels)]
}
