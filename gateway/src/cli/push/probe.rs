//! Finds out through the admin API whether a replica serves its clusters.
//!
//! A replica's health checks open new connections once an address, a CA or a certificate has changed.
//! Their results are therefore the proof, and this machine need not reach any apiserver.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;
use sluice_config::RuleSet;
use sluice_core::runtime::clock;
use sluice_ctl::AdminClientError;
use sluice_kube::Sample;

use super::POLL_INTERVAL;
use crate::cli::fleet::Replica;
use crate::direct_api::{items, text};

/// How a replica reaches a cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reach {
    /// Only through endpoints that a restart would forget.
    Discovered,
    Configured,
}

/// By the clusters' names.
pub(super) type Served = BTreeMap<String, Reach>;

#[derive(Debug, thiserror::Error)]
pub(super) enum ProbeError {
    #[error(transparent)]
    Admin(#[from] AdminClientError),
    #[error("the apiservers of cluster {0} do not accept the gateway; run `sluice check --live`")]
    LockedOut(String),
    #[error("cluster {0} has no working apiserver in spec.endpoints{1}")]
    Unreachable(String, String),
}

pub(super) struct Metrics(Value);

impl Metrics {
    pub(super) async fn read(replica: &Replica) -> Result<Self, AdminClientError> {
        replica.client()?.get("/metrics").await.map(Metrics)
    }

    /// The highest value among a gauge's series with this label.
    pub(super) fn max(&self, name: &str, label: &str, value: &str) -> Option<u64> {
        Sample::all(self.0.as_str()?)
            .filter(|sample| sample.name == name && sample.label(label) == Some(value))
            .filter_map(|sample| sample.value())
            .max()
    }
}

struct Health {
    endpoints: Value,
    metrics: Metrics,
}

/// One failed check does not change this.
fn is_in_use(endpoint: &Value) -> bool {
    matches!(text(endpoint, "/probe"), "ready" | "unjudged")
}

fn may_work(endpoint: &Value) -> bool {
    is_in_use(endpoint) || text(endpoint, "/probe") == "unprobed"
}

fn has_just_responded(endpoint: &Value) -> bool {
    let state = (text(endpoint, "/probe"), text(endpoint, "/probeFault"));
    matches!(state, ("ready", "") | ("unjudged", _))
}

impl Health {
    async fn read(replica: &Replica) -> Result<Self, AdminClientError> {
        Ok(Health {
            endpoints: replica.get("/admin/v1/endpoints").await?,
            metrics: Metrics::read(replica).await?,
        })
    }

    fn has_endpoint(&self, cluster: &str) -> bool {
        let mut endpoints = items(&self.endpoints, "/items").iter();
        endpoints.any(|endpoint| text(endpoint, "/cluster") == cluster)
    }

    fn is_locked_out(&self, cluster: &str) -> bool {
        self.metrics.max("sluice_locked_out", "cluster", cluster) == Some(1)
    }

    fn served(&self, rules: &RuleSet, works: fn(&Value) -> bool) -> Served {
        let mut served = Served::new();
        for endpoint in items(&self.endpoints, "/items")
            .iter()
            .filter(|endpoint| works(endpoint))
        {
            let cluster = text(endpoint, "/cluster");
            let reach = reach(rules, cluster, text(endpoint, "/endpoint"));
            let best = served.entry(cluster.to_owned()).or_insert(reach);
            *best = reach.max(*best);
        }
        served.retain(|cluster, _| !self.is_locked_out(cluster));
        served
    }

    fn require(
        &self,
        required: &Served,
        rules: &RuleSet,
        works: fn(&Value) -> bool,
    ) -> Result<(), ProbeError> {
        let served = self.served(rules, works);
        let Some(cluster) = required
            .keys()
            .find(|name| served.get(*name) < required.get(*name))
        else {
            return Ok(());
        };
        if self.is_locked_out(cluster) {
            return Err(ProbeError::LockedOut(cluster.clone()));
        }
        let mut errors = String::new();
        for endpoint in items(&self.endpoints, "/items") {
            let error = text(endpoint, "/probeFault");
            if text(endpoint, "/cluster") == cluster && !error.is_empty() {
                errors += &format!("\n{}: {error}", text(endpoint, "/endpoint"));
            }
        }
        Err(ProbeError::Unreachable(cluster.clone(), errors))
    }
}

fn reach(rules: &RuleSet, name: &str, url: &str) -> Reach {
    let mut clusters = rules.clusters.iter();
    let Some(cluster) = clusters.find(|cluster| *cluster.metadata.name == name) else {
        return Reach::Configured;
    };
    let discovery = cluster.spec.discovery.as_ref();
    let mut listed = cluster.spec.endpoints.iter();
    let is_discovered = discovery.is_some_and(|source| source.kubernetes.is_some())
        && !listed.any(|endpoint| endpoint.url.to_string() == url);
    if is_discovered {
        Reach::Discovered
    } else {
        Reach::Configured
    }
}

/// Fails unless the replica's `/readyz` passes, with the checks that it has failed.
pub(super) async fn readiness(replica: &Replica) -> Result<(), AdminClientError> {
    replica.client()?.get("/readyz").await.map(drop)
}

/// The clusters that a replica with these rules serves now. It does not wait.
pub(super) async fn served(replica: &Replica, rules: &RuleSet) -> Result<Served, AdminClientError> {
    Ok(Health::read(replica).await?.served(rules, is_in_use))
}

/// What a replica must serve with the `new` rules. An added cluster may be down, unless it takes
/// the place of one that was served.
pub(super) fn required(before: &Served, old: &RuleSet, new: &RuleSet) -> Served {
    let names = |rules: &RuleSet| {
        Vec::from_iter(
            rules
                .clusters
                .iter()
                .map(|cluster| cluster.metadata.name.value.clone()),
        )
    };
    let old = names(old);
    let new = names(new);
    let mut required = before.clone();
    required.retain(|name, _| new.contains(name));
    if required.len() < before.len() {
        let added = new.into_iter().filter(|name| !old.contains(name));
        required.extend(added.map(|name| (name, Reach::Configured)));
    }
    required
}

/// How long until every result is from a health check that began after a reload: the check that was
/// in progress, the pause, and the next one.
pub(super) fn check_period(rules: &RuleSet) -> Duration {
    let settings = rules.clusters.iter().map(|cluster| &cluster.spec.health);
    let periods = settings.map(|health| health.timeout.get() * 2 + health.interval.get());
    periods.max().unwrap_or_default()
}

/// Succeeds only after `period`, but fails as soon as the replica has given up on a cluster.
pub(super) async fn prove(
    replica: &Replica,
    required: &Served,
    rules: &RuleSet,
    period: Duration,
) -> Result<(), ProbeError> {
    let began = clock::now();
    while clock::since(began) < period {
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Ok(health) = Health::read(replica).await
            // Discovery through DNS starts without any endpoint.
            && required.keys().all(|cluster| health.has_endpoint(cluster))
        {
            health.require(required, rules, may_work)?;
        }
    }
    until_served(replica, required, rules, period).await
}

pub(super) async fn until_served(
    replica: &Replica,
    required: &Served,
    rules: &RuleSet,
    limit: Duration,
) -> Result<(), ProbeError> {
    let began = clock::now();
    loop {
        let health = Health::read(replica).await.map_err(ProbeError::from);
        let result = health.and_then(|health| health.require(required, rules, has_just_responded));
        if result.is_ok() || clock::since(began) >= limit {
            return result;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
