//! Reads metric values from the counters that the components already maintain.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use sluice_core::runtime::clock;
use sluice_core::runtime::memory::{Level, Memory};
use sluice_observe::telemetry::{Reading, Telemetry};
use sluice_proxy::upstream::{Cluster, ClusterCounters, EjectionState, EndpointView, ProbeState};

use super::components::Components;
use crate::global_limits::Replicas;
use crate::snapshot::{RoutingSnapshot, Target};

pub(super) fn clusters(snapshot: &RoutingSnapshot) -> Vec<Arc<Cluster>> {
    snapshot
        .routes()
        .filter_map(|route| match &route.target {
            Target::Upstream(cluster) => Some(Arc::clone(cluster)),
            Target::Api(_) => None,
        })
        .collect()
}

/// Registers a metric by its name, and a function that reads it from the components.
type Observe<'a> = &'a dyn Fn(&'static str, fn(&Components) -> Vec<Reading>);

pub(super) fn register_metrics(telemetry: &Telemetry, components: &Arc<Components>) {
    let observe = |name, read: fn(&Components) -> Vec<Reading>| {
        let components = Arc::clone(components);
        telemetry.observe(name, move || read(&components));
    };
    register_process(&observe);
    register_limits(&observe);
    register_upstreams(&observe);
}

fn register_process(observe: Observe<'_>) {
    observe("sluice_connections_total", |it| {
        unlabelled(it.listener.accepted.load(Ordering::Relaxed))
    });
    observe(
        "sluice_connections_given_up_total",
        Components::dropped_connections,
    );
    observe("sluice_memory_used_bytes", |it| it.memory(Memory::used));
    observe("sluice_memory_limit_bytes", |it| {
        it.memory(|memory| memory.limit().unwrap_or_default())
    });
    observe("sluice_memory_level", |it| {
        it.memory(|memory| memory.level() as u64)
    });
    observe("sluice_memory_shed_total", Components::memory_shed);
    observe("sluice_audit_events_dropped_total", |it| {
        unlabelled(it.recorder.dropped())
    });
    observe("sluice_config_generation", |it| {
        unlabelled(it.control.state().view().generation)
    });
    observe("sluice_config_faulty", |it| {
        unlabelled(u64::from(!it.control.state().is_good()))
    });
    observe("sluice_config_refused_total", |it| {
        unlabelled(it.control.state().view().refused)
    });
}

fn register_limits(observe: Observe<'_>) {
    observe("sluice_rule_admitted_total", |it| {
        it.rules(|counts| counts.admitted)
    });
    observe("sluice_rule_refused_total", |it| {
        it.rules(|counts| {
            counts.refused_rate
                + counts.refused_in_flight
                + counts.refused_breaker
                + counts.refused_always
        })
    });
    observe("sluice_rule_would_refuse_total", |it| {
        it.rules(|counts| counts.would_refuse)
    });
    observe("sluice_rule_waited_total", |it| {
        it.rules(|counts| counts.waited)
    });
    observe("sluice_rule_waiting_requests", |it| {
        it.rules(|counts| counts.waiting)
    });
    observe("sluice_global_limits_in_touch", |it| {
        it.replicas(|replicas| unlabelled(u64::from(replicas.is_in_touch())))
    });
    observe("sluice_global_limits_reports_total", |it| {
        it.replicas(|replicas| by_label("kind", &replicas.reports()))
    });
    observe("sluice_breaker_open", Components::breakers);
}

fn register_upstreams(observe: Observe<'_>) {
    observe("sluice_endpoint_ready", |it| {
        it.endpoints(|view| u64::from(view.probe == ProbeState::Ready))
    });
    observe("sluice_endpoint_ejected", |it| {
        it.endpoints(|view| u64::from(view.gate != EjectionState::Admitting))
    });
    observe("sluice_endpoint_inflight_requests", |it| {
        it.endpoints(|view| (view.in_flight + view.long_running) as u64)
    });
    observe("sluice_endpoint_requests_total", |it| {
        it.endpoints(|view| view.served)
    });
    observe("sluice_retries_total", |it| {
        it.per_cluster(|counters| {
            let outcomes = [
                ("sent", &counters.retries),
                ("over_budget", &counters.retries_refused),
            ];
            by_label("outcome", &outcomes)
        })
    });
    observe("sluice_tunnels_open", |it| {
        it.per_cluster(|counters| unlabelled(counters.tunnels_open.load(Ordering::Relaxed)))
    });
    observe("sluice_tunnel_bytes_total", |it| {
        it.per_cluster(|counters| {
            let directions = [
                ("up", &counters.tunnel_bytes_up),
                ("down", &counters.tunnel_bytes_down),
            ];
            by_label("direction", &directions)
        })
    });
}

impl Components {
    /// Returns no readings if there is no memory limit.
    fn memory(&self, value: impl Fn(&Memory) -> u64) -> Vec<Reading> {
        let limited = self.memory.limit().is_some();
        if limited {
            unlabelled(value(&self.memory))
        } else {
            Vec::new()
        }
    }

    fn memory_shed(&self) -> Vec<Reading> {
        let read = |(level, value): (Level, u64)| reading(value, &[("level", level.as_str())]);
        let limited = self.memory.limit().map(|_| self.memory.shed().map(read));
        limited.into_iter().flatten().collect()
    }

    /// Connections that the listener closed, by reason.
    fn dropped_connections(&self) -> Vec<Reading> {
        let counters = &self.listener;
        let all = [
            ("handshake_failed", &counters.handshake_failures),
            ("handshake_shed", &counters.handshakes_shed),
            ("proxy_header", &counters.headers_refused),
            ("hasty_resets", &counters.closed_for_flood),
        ];
        by_label("reason", &all)
    }

    /// Returns no readings if global limits are not configured.
    fn replicas(&self, read: impl Fn(&Replicas) -> Vec<Reading>) -> Vec<Reading> {
        self.limits
            .replicas
            .as_deref()
            .map(read)
            .unwrap_or_default()
    }

    fn rules(&self, value: impl Fn(&sluice_policy::rules::RuleCounts) -> u64) -> Vec<Reading> {
        let counts = self.limits.live.counts();
        let read = |counts: &sluice_policy::rules::RuleCounts| {
            let labels = [("cluster", &*counts.cluster), ("rule", &*counts.rule)];
            reading(value(counts), &labels)
        };
        counts.iter().map(read).collect()
    }

    fn breakers(&self) -> Vec<Reading> {
        let open = self.limits.live.breakers().list(clock::now());
        let open = open.into_iter();
        let open = open.map(|it| (it.scope.as_str(), it.name, it.phase));
        let drained = self.limits.manual.drained().into_iter();
        open.chain(drained.map(|it| ("endpoint", it.url, it.phase)))
            .map(|(scope, name, phase)| {
                reading(1, &[("scope", scope), ("name", &name), ("phase", phase)])
            })
            .collect()
    }

    fn endpoints(&self, value: impl Fn(&EndpointView) -> u64) -> Vec<Reading> {
        let mut readings = Vec::new();
        for cluster in clusters(&self.snapshot.load()) {
            let name = cluster.name();
            let mut views = cluster.endpoints();
            views.extend(self.absent_apiservers.of(&cluster));
            readings.extend(views.iter().map(|view| Reading {
                value: value(view),
                labels: vec![("cluster", name.clone()), ("endpoint", view.id.to_string())],
            }));
        }
        readings
    }

    fn per_cluster(&self, read: impl Fn(&ClusterCounters) -> Vec<Reading>) -> Vec<Reading> {
        let mut readings = Vec::new();
        for cluster in clusters(&self.snapshot.load()) {
            for mut reading in read(cluster.counters()) {
                reading.labels.insert(0, ("cluster", cluster.name()));
                readings.push(reading);
            }
        }
        readings
    }
}

pub(super) fn reading(value: u64, labels: &[(&'static str, &str)]) -> Reading {
    let labels = Vec::from_iter(labels.iter().map(|&(key, text)| (key, text.to_owned())));
    Reading { value, labels }
}

/// A single reading without labels.
fn unlabelled(value: u64) -> Vec<Reading> {
    vec![reading(value, &[])]
}

/// One reading per counter, distinguished by `label`.
fn by_label(label: &'static str, counts: &[(&str, &AtomicU64)]) -> Vec<Reading> {
    let read = |&(text, count): &(&str, &AtomicU64)| {
        reading(count.load(Ordering::Relaxed), &[(label, text)])
    };
    counts.iter().map(read).collect()
}
