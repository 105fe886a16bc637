//! Discovers a cluster's endpoints from DNS, or from the `kubernetes` EndpointSlice (`reflector`).
//!
//! A failed, empty or invalid result keeps the last known endpoints. At most [`ENDPOINTS_MAX`] are
//! used. The cluster applies the result.

mod apiservers;
mod backoff;
mod error;
mod reflector;
mod slice;

#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use sluice_core::runtime::bounds::Bound;
use tokio_util::sync::CancellationToken;

use self::error::DiscoveryError;
use self::reflector::{Reflector, Timing};
use super::cluster::Cluster;
use super::endpoint::parse;
use super::pool::resolve::LOOKUP_TIMEOUT;
use super::spec::{DiscoverySpec, EndpointSpec};

pub use apiservers::read_apiservers;

/// The label of the `kubernetes` EndpointSlice while it lists gateways instead of apiservers.
pub const PUBLISHED_BY: (&str, &str) = ("endpointslice.kubernetes.io/managed-by", "sluice.io");

/// The number of endpoints that a request can mark as tried.
const ENDPOINTS_MAX: usize = 64;

/// For an API request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause of a cluster without discovery. A reload that enables discovery ends it.
const IDLE_PAUSE: Duration = Duration::from_secs(3600);

/// The longest pause after a failed DNS lookup.
const DNS_RETRY: Duration = Duration::from_secs(2);

/// Where endpoints come from, without the timing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Dns(String),
    Slice,
}

impl Source {
    pub(super) fn of(discovery: &DiscoverySpec) -> Source {
        match discovery {
            DiscoverySpec::Dns { url, .. } => Source::Dns(url.clone()),
            DiscoverySpec::Kubernetes { .. } => Source::Slice,
        }
    }
}

/// Runs until the cluster is dropped.
pub(super) async fn discover(cluster: Weak<Cluster>, stop: CancellationToken) {
    let Some(changed) = cluster
        .upgrade()
        .map(|it| Arc::clone(&it.discovery_changed))
    else {
        return;
    };
    let mut reflector = Reflector::default();
    loop {
        let step = async {
            let pause = step(&cluster, &mut reflector).await;
            tokio::time::sleep(pause).await;
        };
        tokio::select! {
            biased; // stopping takes precedence
            () = stop.cancelled() => return,
            () = changed.notified() => reflector = Reflector::default(),
            () = step => {}
        }
    }
}

/// Runs one step, and returns the pause before the next.
async fn step(cluster: &Weak<Cluster>, reflector: &mut Reflector) -> Duration {
    let Some(strong) = cluster.upgrade() else {
        return IDLE_PAUSE; // the task is about to be stopped
    };
    let discovery = strong.view().spec.discovery.clone();
    match discovery {
        None => IDLE_PAUSE,
        Some(DiscoverySpec::Dns { url, interval }) => {
            let pause = step_dns(strong.clone(), url, interval).await;
            let jitter = pause / 5 * u32::try_from(strong.random() % 256).unwrap_or(0) / 256;
            pause - pause / 10 + jitter
        }
        Some(DiscoverySpec::Kubernetes {
            interval,
            watch_for,
        }) => {
            drop(strong);
            let timing = Timing {
                interval,
                watch_for,
            };
            reflector.step(cluster, timing).await
        }
    }
}

async fn step_dns(cluster: Arc<Cluster>, url: String, interval: Duration) -> Duration {
    let applied = match resolve(&url).await {
        Ok(found) => apply(Arc::clone(&cluster), Source::Dns(url), found).await,
        Err(reason) => Err(reason),
    };
    cluster
        .is_unresolved
        .store(applied.is_err(), Ordering::Relaxed);
    match applied {
        Ok(()) => interval,
        Err(reason) => {
            tracing::warn!(
                reason = reason.to_string(),
                "endpoint discovery failed; keeping the last known endpoints"
            );
            interval.min(DNS_RETRY)
        }
    }
}

/// Replaces the cluster's discovered endpoints. That reads files, so it runs on a blocking thread.
async fn apply(
    cluster: Arc<Cluster>,
    source: Source,
    found: Vec<EndpointSpec>,
) -> Result<(), DiscoveryError> {
    Ok(tokio::task::spawn_blocking(move || cluster.found(&source, found)).await??)
}

async fn resolve(url: &str) -> Result<Vec<EndpointSpec>, DiscoveryError> {
    let address = parse(url)?;
    let host = address.host.clone();
    let lookup = tokio::net::lookup_host((address.host.as_str(), address.port));
    let addresses = match tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await {
        Ok(Ok(addresses)) => addresses,
        Ok(Err(error)) => return Err(DiscoveryError::Lookup { host, error }),
        Err(_) => return Err(DiscoveryError::LookupTimeout { host }),
    };
    let name = address.is_tls.then(|| address.host.clone());
    let found = addresses.map(|it| endpoint(address.is_tls, it, name.clone()));
    normalize(found.collect())
}

/// Sorts the endpoints and removes duplicates.
fn normalize(mut found: Vec<EndpointSpec>) -> Result<Vec<EndpointSpec>, DiscoveryError> {
    found.sort_by(|a, b| a.url.cmp(&b.url));
    found.dedup_by(|a, b| a.url == b.url);
    if found.is_empty() {
        return Err(DiscoveryError::NoEndpoints);
    }
    if found.len() > ENDPOINTS_MAX {
        tracing::warn!(
            found = found.len(),
            "only the first {ENDPOINTS_MAX} endpoints are used"
        );
        Bound::Endpoints.hit(ENDPOINTS_MAX);
        found.truncate(ENDPOINTS_MAX);
    }
    Ok(found)
}

fn endpoint(is_tls: bool, address: SocketAddr, tls_name: Option<String>) -> EndpointSpec {
    let scheme = if is_tls { "https" } else { "http" };
    EndpointSpec {
        tls_name,
        ..EndpointSpec::new(format!("{scheme}://{address}"))
    }
}

/// The active endpoints. A discovered endpoint that is also configured keeps its configured
/// settings, and one that is only configured becomes a reserve.
pub(super) fn merge(configured: &[EndpointSpec], found: &[EndpointSpec]) -> Vec<EndpointSpec> {
    if found.is_empty() {
        return configured.to_vec();
    }
    let is_same = |a: &EndpointSpec, b: &EndpointSpec| {
        a.url.trim_end_matches('/') == b.url.trim_end_matches('/')
    };
    let known = |endpoint: &EndpointSpec| {
        let known = configured.iter().find(|other| is_same(endpoint, other));
        known.unwrap_or(endpoint).clone()
    };
    let only_configured = configured
        .iter()
        .filter(|endpoint| !found.iter().any(|other| is_same(endpoint, other)));
    let reserve = only_configured.map(|endpoint| EndpointSpec {
        is_reserve: true,
        ..endpoint.clone()
    });
    found.iter().map(known).chain(reserve).collect()
}
