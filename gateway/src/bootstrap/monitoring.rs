//! Connects monitoring to the process: the roles of the admin API, and credential metrics.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arc_swap::ArcSwap;
use sluice_config::GatewayConfig;
use sluice_observe::telemetry::{Reading, Telemetry};
use sluice_proxy::upstream;

use super::gauges::reading;
use crate::admin::{Access, Roles, Source};
use crate::live::status::{Status, Statuses};
use crate::live::token::Lifetime;
use crate::snapshot::{Certificate, RoutingSnapshot};

type Snapshot = Arc<ArcSwap<RoutingSnapshot>>;

/// Who may call the admin API.
pub(super) fn roles(config: &GatewayConfig, snapshot: &Snapshot) -> Roles {
    let Some(admin) = &config.admin else {
        return Roles::default();
    };
    let tokens = admin.token_review.as_ref().map(|review| -> Source<_> {
        let cluster = review.cluster.value.clone();
        let snapshot = Arc::clone(snapshot);
        Arc::new(move || {
            let snapshot = snapshot.load();
            let route = snapshot.routes().find(|route| *route.name == *cluster);
            route.map(|route| Arc::clone(&route.authenticator))
        })
    });
    Roles {
        operators: Access {
            allowed_groups: admin.allowed_groups.clone(),
            allowed_users: admin.allowed_users.clone(),
        },
        read_only: Access {
            allowed_groups: admin.read_only_groups.clone(),
            allowed_users: admin.read_only_users.clone(),
        },
        tokens,
    }
}

pub(super) fn register_metrics(telemetry: &Telemetry, snapshot: Snapshot, statuses: Arc<Statuses>) {
    let observe = |name, read: fn(&RoutingSnapshot) -> Vec<Reading>| {
        let snapshot = Arc::clone(&snapshot);
        telemetry.observe(name, move || read(&snapshot.load()));
    };
    observe("sluice_certificate_expiration_timestamp_seconds", expiries);
    observe("sluice_token_expiration_timestamp_seconds", |it| {
        token_times(it, |token| token.expires)
    });
    observe("sluice_token_issued_timestamp_seconds", |it| {
        token_times(it, |token| token.issued)
    });
    observe("sluice_token_reviews_total", reviews);
    let reviewed = Arc::clone(&snapshot);
    telemetry.observe_float("sluice_token_review_seconds_total", move || {
        review_seconds(&reviewed.load())
    });
    let observe_check = |name, count: fn(&Status) -> usize| {
        let statuses = Arc::clone(&statuses);
        telemetry.observe(name, move || per_cluster(&statuses, count));
    };
    observe_check("sluice_check_errors", Status::all_errors);
    observe_check("sluice_missing_cas", |it| it.missing_cas.lock().len());
    observe_check("sluice_service_applied", |status| {
        status.service.lock().is_applied.into()
    });
    observe_check("sluice_service_gateways", |status| {
        status.service.lock().gateways
    });
    observe_check("sluice_service_unpublished", |it| {
        it.unpublished.lock().iter().len()
    });
    telemetry.observe("sluice_locked_out", move || {
        lockouts(&snapshot.load(), &statuses)
    });
}

fn expiries(snapshot: &RoutingSnapshot) -> Vec<Reading> {
    let readings = snapshot.certificates.iter().filter_map(|certificate| {
        let labels = vec![
            ("cluster", certificate.cluster.clone()),
            ("key", certificate.key.to_owned()),
        ];
        certificate.expires().map(|value| Reading { value, labels })
    });
    readings.collect()
}

fn token_times(snapshot: &RoutingSnapshot, time: fn(Lifetime) -> i64) -> Vec<Reading> {
    let files = snapshot.certificates.iter();
    let tokens = files.filter(|it| it.key == Certificate::TOKEN);
    let readings = tokens.filter_map(|token| {
        let value = u64::try_from(time(Lifetime::of(&token.pem)?)).ok()?;
        Some(reading(value, &[("cluster", &token.cluster)]))
    });
    readings.collect()
}

/// Whether each cluster rejects the gateway's credential, or denies it the TokenReviews it needs.
fn lockouts(snapshot: &RoutingSnapshot, statuses: &Statuses) -> Vec<Reading> {
    let reading = |cluster: String, reason: &str, is_locked_out: bool| Reading {
        value: is_locked_out.into(),
        labels: vec![("cluster", cluster), ("reason", reason.to_owned())],
    };
    let mut readings = Vec::new();
    for cluster in super::gauges::clusters(snapshot) {
        let is_rejected = matches!(cluster.access(), Some(upstream::Access::Rejected(_)));
        readings.push(reading(cluster.name(), "rejected", is_rejected));
    }
    for (name, status) in statuses.lock().iter() {
        let mut routes = snapshot.routes().filter(|it| *it.name == **name);
        let is_needed = routes.any(|it| it.authenticator.token_review_counts().is_some());
        let is_denied = is_needed && status.cannot_review_tokens.load(Ordering::Relaxed);
        readings.push(reading(name.clone(), "token_reviews", is_denied));
    }
    readings
}

fn per_cluster(statuses: &Statuses, count: fn(&Status) -> usize) -> Vec<Reading> {
    let statuses = statuses.lock();
    let read = |(name, status): &(String, Arc<Status>)| {
        reading(count(status) as u64, &[("cluster", name)])
    };
    statuses.iter().map(read).collect()
}

fn reviews(snapshot: &RoutingSnapshot) -> Vec<Reading> {
    let mut readings = Vec::new();
    for route in snapshot.routes() {
        let Some(counts) = route.authenticator.token_review_counts() else {
            continue;
        };
        for (result, count) in [
            ("authenticated", &counts.authenticated),
            ("rejected", &counts.rejected),
            ("failed", &counts.failed),
            ("throttled", &counts.throttled),
        ] {
            let labels = [("cluster", &*route.name), ("result", result)];
            readings.push(reading(count.load(Ordering::Relaxed), &labels));
        }
    }
    readings
}

fn review_seconds(snapshot: &RoutingSnapshot) -> Vec<Reading<f64>> {
    let readings = snapshot.routes().filter_map(|route| {
        let micros = &route.authenticator.token_review_counts()?.micros;
        Some(Reading {
            value: micros.load(Ordering::Relaxed) as f64 / 1e6,
            labels: vec![("cluster", route.name.to_string())],
        })
    });
    readings.collect()
}
