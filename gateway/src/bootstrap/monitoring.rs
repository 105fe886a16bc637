//! Connects monitoring to the process: who else may use the admin API, and credential metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use axum::Extension;
use sluice_config::GatewayConfig;
use sluice_observe::telemetry::{CredentialMetric, Reading, Telemetry};

use crate::admin::{Access, Roles};
use crate::snapshot::RoutingSnapshot;

type Snapshot = Arc<ArcSwap<RoutingSnapshot>>;

/// A layer for the admin router that enables the read-only role and bearer tokens.
pub(super) fn roles(config: &GatewayConfig, snapshot: &Snapshot) -> Extension<Arc<Roles>> {
    let mut roles = Roles::default();
    if let Some(admin) = &config.admin {
        roles.read_only = Access {
            allowed_groups: admin.read_only_groups.clone(),
            allowed_users: admin.read_only_users.clone(),
        };
        if let Some(review) = &admin.token_review {
            let (cluster, snapshot) = (review.cluster.value.clone(), Arc::clone(snapshot));
            roles.tokens = Some(Arc::new(move || {
                let snapshot = snapshot.load();
                let route = snapshot.routes().find(|route| *route.name == *cluster);
                route.map(|route| Arc::clone(&route.authenticator))
            }));
        }
    }
    Extension(Arc::new(roles))
}

pub(super) fn register_metrics(telemetry: &Telemetry, snapshot: Snapshot) {
    telemetry.observe_process(Arc::new(move |metric| match metric {
        CredentialMetric::CertificateExpiry => expiries(&snapshot.load()),
        _ => reviews(&snapshot.load(), metric),
    }));
}

fn expiries(snapshot: &RoutingSnapshot) -> Vec<Reading> {
    let readings = snapshot.certificates().iter().filter_map(|it| {
        let labels = vec![("cluster", it.cluster.clone()), ("key", it.key.to_owned())];
        it.expires().map(|value| Reading { value, labels })
    });
    readings.collect()
}

fn reviews(snapshot: &RoutingSnapshot, metric: CredentialMetric) -> Vec<Reading> {
    let mut readings = Vec::new();
    for route in snapshot.routes() {
        let Some(counts) = route.authenticator.token_review_counts() else {
            continue;
        };
        let mut add = |count: &AtomicU64, result: Option<&str>| {
            let mut labels = vec![("cluster", route.name.to_string())];
            labels.extend(result.map(|result| ("result", result.to_owned())));
            let value = count.load(Ordering::Relaxed);
            readings.push(Reading { value, labels });
        };
        match metric {
            CredentialMetric::TokenReviews => {
                add(&counts.authenticated, Some("authenticated"));
                add(&counts.rejected, Some("rejected"));
                add(&counts.failed, Some("failed"));
                add(&counts.throttled, Some("throttled"));
            }
            CredentialMetric::TokenReviewMicros => add(&counts.micros, None),
            _ => {}
        }
    }
    readings
}
