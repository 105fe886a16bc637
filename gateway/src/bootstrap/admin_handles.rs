//! Builds the handles through which the admin API inspects and controls the process, including the
//! health checks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use serde_json::{Value, json};
use sluice_core::runtime::clock;
use sluice_observe::audit::{self, Recorder};
use sluice_observe::profile::Profiles;
use sluice_observe::telemetry::Telemetry;
use sluice_proxy::upstream::{
    self, EjectionState, EndpointUse, EndpointView, ProbeFailure, ProbeState,
};
use tokio_util::sync::CancellationToken;

use super::absent_apiservers::{self, AbsentApiservers};
use super::breakers::Breakers;
use super::components::Components;
use super::store_slot::StoreSlot;
use super::{gauges, monitoring};
use crate::admin::{AdminHandles, AuditSink, ConfigView, HealthChecks, Probe, STORE_LOADING};
use crate::control::{ControlHandle, Reloaded};
use crate::live::status::Statuses;
use crate::snapshot::{Destination, RoutingSnapshot, Target};

const UNLISTED_FIX: &str = "the cluster does not list this apiserver, so start it; if it was removed on purpose, drop it with `sluice init --renew --remove-replica HOST`, or delete its URL from spec.endpoints, and run `sluice push`";

type Snapshot = Arc<ArcSwap<RoutingSnapshot>>;

pub(super) fn handles(
    components: &Components,
    breakers: &Breakers,
    profiles: Profiles,
    telemetry: Arc<Telemetry>,
) -> AdminHandles {
    let snapshot = Arc::clone(&components.snapshot);
    let flows = Arc::clone(&snapshot);
    let endpoints = Arc::clone(&snapshot);
    let absent = Arc::clone(&components.absent_apiservers);
    let checks = Arc::clone(&components.checks);
    let clusters = Arc::clone(&snapshot);
    AdminHandles {
        roles: Arc::new(monitoring::roles(&components.config, &snapshot)),
        live: Arc::clone(&components.limits.live),
        manual: Arc::clone(&components.limits.manual),
        endpoint_breakers: breakers.endpoint_breakers(),
        flows: Arc::new(move || {
            flows
                .load()
                .routes()
                .flat_map(|route| route.flows.flows())
                .collect()
        }),
        endpoints: Arc::new(move || endpoints_json(&endpoints.load(), &absent, &checks)),
        profiles: Arc::new(move || profiles.rows_by_client(clock::wall())),
        metrics: Arc::new(move || {
            let active = clusters.load();
            // A counter must exist at zero for its first errors to show as an increase.
            for route in active.routes() {
                telemetry.start_cluster(&route.name);
            }
            telemetry
                .text(|name| active.destinations().any(|known| **known.name() == *name))
                .unwrap_or_else(|e| format!("# metrics cannot be read: {e}\n"))
        }),
        health: Arc::new(health(components)),
        control: Arc::new(ProcessControl {
            control: components.control.clone(),
            snapshot,
            shutdown_requested: components.shutdown_requested.clone(),
            runtime: tokio::runtime::Handle::current(),
        }),
        audit: Arc::new(AdminAudit(components.recorder.clone())),
    }
}

/// The checks behind `/livez` and `/readyz`. The process is live while its store can write. It is
/// ready when the configuration is applied, every cluster has been probed, one is usable, and no
/// shutdown has started.
fn health(components: &Components) -> HealthChecks {
    let checks = HealthChecks::new();
    if let Some(slot) = &components.store {
        register_store_checks(&checks, slot);
    }
    let drain = components.drain.clone();
    checks.register("shutdown", Probe::Ready, move || {
        if drain.is_leaving() {
            Err("the process is shutting down".to_owned())
        } else {
            Ok(())
        }
    });
    let control = components.control.clone();
    checks.register("configuration", Probe::Ready, move || {
        match control.state().view().generation {
            0 => Err("no configuration is active".to_owned()),
            _ => Ok(()),
        }
    });
    let routes = Arc::clone(&components.snapshot);
    checks.register_strict(move |cluster| check_apiservers(&routes.load(), cluster));
    let access = crate::live::readiness(Arc::clone(&components.snapshot));
    let snapshot = Arc::clone(&components.snapshot);
    let serving = components.serving.clone();
    let was_ready = AtomicBool::new(false);
    checks.register("clusters", Probe::Ready, move || {
        let snapshot = snapshot.load();
        // All replicas see the same slow apiservers, so their clients would have nowhere to go.
        if was_ready.load(Ordering::Relaxed)
            && !serving.is_cut_off()
            && gauges::clusters(&snapshot)
                .iter()
                .any(|cluster| cluster.has_degraded_endpoint())
        {
            return Ok(());
        }
        check_clusters(&snapshot, was_ready.load(Ordering::Relaxed))
            .map_err(|error| error.to_string())?;
        was_ready.store(true, Ordering::Relaxed);
        Ok(())
    });
    checks.register("access", Probe::Ready, access);
    checks
}

fn register_store_checks(checks: &HealthChecks, slot: &StoreSlot) {
    let loading = slot.clone();
    // If it looked ready while it loads, a rolling restart would stop all replicas together.
    checks.set_store_loading(move || loading.is_loading());
    if slot.is_replicated() {
        let slot = slot.clone();
        // Without its replica, the gateway still forwards requests and serves stale reads.
        checks.register_optional("metastore-replica", move || {
            let store = slot.get().ok_or(STORE_LOADING)?;
            let problem = store
                .replica_status()
                .and_then(|status| status.unready_reason());
            problem.map_or(Ok(()), Err)
        });
    }
    // A restart does not fix a stopped replica, and it may hold the only copy of lost writes.
    let probe = if slot.is_replicated() {
        Probe::Ready
    } else {
        Probe::LiveAndReady
    };
    let slot = slot.clone();
    checks.register("metastore", probe, move || {
        let store = slot.get().ok_or(STORE_LOADING)?;
        store.failure().map_or(Ok(()), Err)
    });
}

/// Fails unless a cluster has a ready apiserver, since another replica may reach one. That is the
/// named cluster, else the default one, else each. With `*`, each must also accept the gateway.
fn check_apiservers(snapshot: &RoutingSnapshot, named: Option<&str>) -> Result<(), String> {
    let check = |destination: &Destination| match destination.route().map(|route| &route.target) {
        Some(Target::Api(_)) => Ok(()),
        Some(Target::Upstream(cluster)) if cluster.is_ready() => Ok(()),
        _ => Err(ClustersNotReady::Down(destination.name().to_string()).to_string()),
    };
    let mut clusters = snapshot.destinations();
    match (named, snapshot.destination(None, None)) {
        (Some("*"), _) => {
            for cluster in gauges::clusters(snapshot) {
                if let Some(upstream::Access::Rejected(_)) = cluster.access() {
                    return Err(format!("{} does not accept the gateway", cluster.name()));
                }
            }
            clusters.try_for_each(check)
        }
        (Some(name), _) => {
            let found = clusters.find(|cluster| &**cluster.name() == name);
            check(found.ok_or_else(|| format!("there is no cluster {name:?}"))?)
        }
        (None, Ok(default)) => check(default),
        (None, Err(_)) => clusters.try_for_each(check),
    }
}

/// Checks that the snapshot's clusters can serve requests. After the process has been ready once,
/// it no longer waits for first probes: a reload that adds a cluster would make all replicas
/// unready at the same time.
pub(super) fn check_clusters(
    snapshot: &RoutingSnapshot,
    was_ready: bool,
) -> Result<(), ClustersNotReady> {
    let clusters = gauges::clusters(snapshot);
    let has_api = snapshot.routes().count() > clusters.len();
    let cluster_health = clusters.iter().map(|cluster| ClusterHealth {
        name: cluster.name(),
        is_probed: was_ready || cluster.is_probed(),
        is_usable: cluster.is_ready()
            || snapshot
                .cache(&cluster.name())
                .is_some_and(|it| it.can_serve_stale()),
    });
    can_serve(has_api, &cluster_health.collect::<Vec<_>>())
}

/// Why the clusters cannot serve requests. Each variant lists the names of the clusters.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ClustersNotReady {
    #[error("no endpoint has been probed yet in: {0}")]
    Unprobed(String),
    #[error("no endpoint is ready in: {0}")]
    Down(String),
}

struct ClusterHealth {
    name: String,
    is_probed: bool,
    is_usable: bool,
}

/// Fails if a cluster has not been probed, or if nothing is usable. One cluster's outage must not
/// make the gateway unready for the others; that cluster's requests get 503.
fn can_serve(has_api: bool, clusters: &[ClusterHealth]) -> Result<(), ClustersNotReady> {
    let names = |filter: &dyn Fn(&&ClusterHealth) -> bool| {
        let names = clusters.iter().filter(filter).map(|it| &*it.name);
        names.collect::<Vec<_>>().join(", ")
    };
    let unprobed = names(&|it| !it.is_probed);
    if !unprobed.is_empty() {
        return Err(ClustersNotReady::Unprobed(unprobed));
    }
    if has_api || clusters.is_empty() || clusters.iter().any(|it| it.is_usable) {
        Ok(())
    } else {
        Err(ClustersNotReady::Down(names(&|_| true)))
    }
}

fn endpoints_json(
    snapshot: &RoutingSnapshot,
    absent: &AbsentApiservers,
    checks: &Statuses,
) -> Value {
    let mut items = Vec::new();
    for cluster in gauges::clusters(snapshot) {
        for (view, usage) in cluster.endpoints().iter().zip(cluster.endpoint_use()) {
            let fix = endpoint_fix(&cluster, view);
            let version = endpoint_version(checks, &cluster.name(), &view.id);
            items.push(endpoint_json(
                &cluster,
                view,
                &usage,
                fix.as_deref(),
                version,
            ));
        }
        for view in absent.of(&cluster) {
            let usage = EndpointUse {
                id: Arc::clone(&view.id),
                admitting_percent: 100,
                reads: EjectionState::Admitting,
                writes: EjectionState::Admitting,
            };
            let fix = Some(absent_apiservers::FIX);
            items.push(endpoint_json(&cluster, &view, &usage, fix, None));
        }
    }
    json!(items)
}

fn endpoint_version(checks: &Statuses, cluster: &str, endpoint: &str) -> Option<String> {
    let checks = checks.lock();
    let (_, status) = checks.iter().find(|(name, _)| name == cluster)?;
    status.versions.lock().get(endpoint).cloned()
}

/// What to do about an endpoint that is down.
fn endpoint_fix(cluster: &upstream::Cluster, view: &EndpointView) -> Option<String> {
    let finding = crate::live::unusable(cluster, view)?;
    let is_silent = matches!(
        cluster.probe_failure(&view.id),
        Some(ProbeFailure::Unreachable | ProbeFailure::Timeout)
    );
    let listed = cluster.listed_endpoints();
    if is_silent && listed.is_some_and(|listed| !listed.contains(&view.id)) {
        return Some(UNLISTED_FIX.to_owned());
    }
    Some(finding.fix)
}

fn endpoint_json(
    cluster: &upstream::Cluster,
    view: &EndpointView,
    usage: &EndpointUse,
    fix: Option<&str>,
    version: Option<String>,
) -> Value {
    let EndpointView {
        id,
        probe,
        probe_fault,
        gate,
        in_flight,
        long_running,
        served,
        failed,
        connections,
        connections_opened,
    } = view;
    json!({
        "cluster": cluster.name(),
        "endpoint": id,
        "version": version,
        "probe": match probe {
            ProbeState::Ready => "ready",
            ProbeState::Unready => "unready",
            ProbeState::Unjudged => "unjudged",
            ProbeState::Unprobed => "unprobed",
            ProbeState::Refusing => "refusing",
        },
        "probeFault": probe_fault.as_deref(),
        "probeFix": fix,
        "breaker": breaker_state(*gate),
        "reads": breaker_state(usage.reads),
        "writes": breaker_state(usage.writes),
        "admittingPercent": usage.admitting_percent,
        "inFlight": in_flight,
        "longRunning": long_running,
        "served": served,
        "failed": failed,
        "connections": connections,
        "connectionsOpened": connections_opened,
    })
}

/// The circuit breaker state that corresponds to an endpoint's outlier detection state.
pub(super) fn breaker_state(gate: EjectionState) -> &'static str {
    match gate {
        EjectionState::Admitting => "closed",
        EjectionState::Ejected => "open",
        EjectionState::Trial => "half-open",
    }
}

/// Carries out the admin API's reload and drain requests.
struct ProcessControl {
    control: ControlHandle,
    snapshot: Snapshot,
    shutdown_requested: CancellationToken,
    runtime: tokio::runtime::Handle,
}

impl crate::admin::Control for ProcessControl {
    fn config(&self) -> ConfigView {
        let view = self.control.state().view();
        ConfigView {
            generation: view.generation,
            last_error: view.fault.map(|fault| fault.message),
            rules_digest: self.snapshot.load().rules.digest.clone(),
            loaded_at: view.loaded_at.as_secs(),
            restart_needed: view.restart_needed,
        }
    }

    fn reload(&self) -> Result<ConfigView, String> {
        match self.runtime.block_on(self.control.reload()) {
            Some(Reloaded::Applied(_) | Reloaded::Unchanged(_)) => Ok(self.config()),
            Some(Reloaded::Refused(error)) => Err(error),
            None => Err("the process is stopping".to_owned()),
        }
    }

    fn warnings(&self) -> Vec<String> {
        // Read again, because a new file in a subdirectory changes no generation.
        let config = &self.control.config;
        let rules = sluice_config::load_rules_of(config).unwrap_or_default();
        let of_rules = rules.warnings.iter().map(|warning| {
            let help = warning.help.as_deref().unwrap_or_default();
            format!("{warning} ({help})")
        });
        Vec::from_iter(of_rules.chain(super::preflight::warnings(config, &rules)))
    }

    fn unmatchable_term(&self, verbs: &[String], resources: &[String]) -> Option<String> {
        sluice_config::unmatchable_term(verbs, resources)
    }

    fn drain(&self) {
        self.shutdown_requested.cancel();
    }

    fn clusters(&self) -> Vec<String> {
        self.snapshot
            .load()
            .destinations()
            .map(|cluster| cluster.name().to_string())
            .collect()
    }

    fn unavailable_clusters(&self) -> Vec<(String, String)> {
        let describe = |destination: &Destination| match destination {
            Destination::Unavailable(cluster) => {
                Some((cluster.name.to_string(), cluster.reason.clone()))
            }
            Destination::Served(_) => None,
        };
        self.snapshot
            .load()
            .destinations()
            .filter_map(describe)
            .collect()
    }
}

/// Records changes made through the admin API in the audit log.
struct AdminAudit(Recorder);

impl AuditSink for AdminAudit {
    fn record(&self, change: &crate::admin::AdminChange) {
        let crate::admin::AdminChange {
            who,
            from,
            action,
            target,
            how,
            reason,
            outcome,
            code,
        } = change;
        let target = if how.is_empty() {
            target.clone()
        } else {
            format!("{target} {how}")
        };
        self.0.admin(audit::AdminChange {
            at: clock::wall(),
            user: who.name.clone(),
            groups: who.groups.clone(),
            source: Some(*from),
            path: route_of(action),
            verb: (*action).to_owned(),
            target,
            reason: match outcome {
                Ok(()) => reason.clone(),
                Err(error) => format!("{reason} (refused: {error})"),
            },
            code: code.as_u16(),
        });
    }
}

/// The route of the admin API that performs `action`.
fn route_of(action: &str) -> String {
    let route = action.replace("breaker.", "breakers/").replace('.', "/");
    format!("/admin/v1/{route}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_audited_under_its_route() {
        for (action, route) in [
            ("breaker.trip", "/admin/v1/breakers/trip"),
            ("bin.purge", "/admin/v1/bin/purge"),
            ("guards/reset", "/admin/v1/guards/reset"),
            ("reload", "/admin/v1/reload"),
        ] {
            assert_eq!(route_of(action), route);
        }
    }

    #[test]
    fn gateway_stays_ready_while_any_cluster_is_usable() {
        let cluster_health = |name: &str, is_probed, is_usable| ClusterHealth {
            name: name.to_owned(),
            is_probed,
            is_usable,
        };
        let up = cluster_health("up", true, true);
        let down = cluster_health("down", true, false);
        assert_eq!(can_serve(false, &[up, down]), Ok(()));
        let down = || cluster_health("down", true, false);
        let message = can_serve(false, &[down()]).unwrap_err().to_string();
        assert!(message.contains("down"), "{message}");
        assert_eq!(can_serve(true, &[down()]), Ok(()), "the API is served");
        let early = [
            cluster_health("up", true, true),
            cluster_health("new", false, false),
        ];
        let message = can_serve(true, &early).unwrap_err().to_string();
        assert!(
            message.contains("new") && !message.contains("up,"),
            "{message}"
        );
        assert_eq!(can_serve(false, &[]), Ok(()));
    }
}
