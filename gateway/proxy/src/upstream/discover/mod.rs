//! Finds a cluster's endpoints while it runs: the addresses of a name, or what the cluster says of
//! itself, which is watched (`reflect`). No answer, an empty one, or one that cannot be used changes
//! nothing. Bound: [`FOUND_MAX`]. It decides what is found; moving the cluster over is the cluster's.

mod backoff;
mod reflect;
mod slice;

#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use self::reflect::{Asking, Reflector};
use super::cluster::Cluster;
use super::endpoint::parse;
use super::spec::{DiscoverySpec, EndpointSpec};

/// The label of the `kubernetes` EndpointSlice while it lists gateways instead of apiservers.
pub const PUBLISHED_BY: (&str, &str) = ("endpointslice.kubernetes.io/managed-by", "sluice.io");

/// As many as one request tells apart.
const FOUND_MAX: usize = 64;

/// For one question.
const ANSWER_IN: Duration = Duration::from_secs(5);

/// How long a cluster without discovery is left alone; a reload that brings one wakes it.
const NOTHING_TO_DO: Duration = Duration::from_secs(3600);

/// How long after a question without an answer the next one comes, if that is sooner.
const AGAIN_AFTER: Duration = Duration::from_secs(2);

/// Who knows the endpoints; how often they are asked is another matter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Name(String),
    Slice,
}

impl Source {
    pub(super) fn of(discovery: &DiscoverySpec) -> Source {
        match discovery {
            DiscoverySpec::Dns { url, .. } => Source::Name(url.clone()),
            DiscoverySpec::Kubernetes { .. } => Source::Slice,
        }
    }
}

/// Looks for endpoints until the cluster is gone.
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
            biased; // the end comes first
            () = stop.cancelled() => return,
            () = changed.notified() => reflector = Reflector::default(),
            () = step => {}
        }
    }
}

/// One step; how long to the next.
async fn step(cluster: &Weak<Cluster>, reflector: &mut Reflector) -> Duration {
    let Some(held) = cluster.upgrade() else {
        return NOTHING_TO_DO; // about to be stopped
    };
    let discovery = held.view().spec.discovery.clone();
    match discovery {
        None => NOTHING_TO_DO,
        Some(DiscoverySpec::Dns { url, interval }) => {
            let pause = by_name(held.clone(), url, interval).await;
            let jitter = pause / 5 * u32::try_from(held.random() % 256).unwrap_or(0) / 256;
            pause - pause / 10 + jitter
        }
        Some(DiscoverySpec::Kubernetes {
            interval,
            watch_for,
        }) => {
            drop(held);
            let asking = Asking {
                interval,
                watch_for,
            };
            reflector.step(cluster, asking).await
        }
    }
}

async fn by_name(cluster: Arc<Cluster>, url: String, interval: Duration) -> Duration {
    let taken = match resolve(&url).await {
        Ok(found) => take(Arc::clone(&cluster), Source::Name(url), found).await,
        Err(reason) => Err(reason),
    };
    cluster
        .is_unresolved
        .store(taken.is_err(), Ordering::Relaxed);
    match taken {
        Ok(()) => interval,
        Err(reason) => {
            tracing::warn!(
                reason,
                "endpoint discovery failed; keeping the last known endpoints"
            );
            interval.min(AGAIN_AFTER)
        }
    }
}

/// Moves the cluster over to what `source` says.
async fn take(
    cluster: Arc<Cluster>,
    source: Source,
    found: Vec<EndpointSpec>,
) -> Result<(), String> {
    let taking = tokio::task::spawn_blocking(move || {
        let taken = cluster.found(&source, found);
        taken.map_err(|error| error.to_string())
    });
    taking.await.map_err(|error| error.to_string())?
}

async fn resolve(url: &str) -> Result<Vec<EndpointSpec>, String> {
    let address = parse(url).map_err(|error| error.to_string())?;
    let looking = tokio::net::lookup_host((address.host.as_str(), address.port));
    let addresses = match tokio::time::timeout(ANSWER_IN, looking).await {
        Ok(addresses) => addresses.map_err(|error| format!("{}: {error}", address.host))?,
        Err(_) => {
            return Err(format!(
                "{}: no response within {ANSWER_IN:?}",
                address.host
            ));
        }
    };
    let name = address.is_tls.then(|| address.host.clone());
    let found = addresses.map(|it| endpoint(address.is_tls, it, name.clone()));
    finish(found.collect())
}

/// In a fixed order, each once, and not none.
fn finish(mut found: Vec<EndpointSpec>) -> Result<Vec<EndpointSpec>, String> {
    found.sort_by(|a, b| a.url.cmp(&b.url));
    found.dedup_by(|a, b| a.url == b.url);
    if found.is_empty() {
        return Err("no endpoints were found".to_owned());
    }
    if found.len() > FOUND_MAX {
        tracing::warn!(
            found = found.len(),
            "only the first {FOUND_MAX} endpoints are used"
        );
        found.truncate(FOUND_MAX);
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

/// The endpoints in force: what was found, with what is written of the same ones, and those that
/// are only written in reserve.
pub(super) fn merge(written: &[EndpointSpec], found: &[EndpointSpec]) -> Vec<EndpointSpec> {
    if found.is_empty() {
        return written.to_vec();
    }
    let is_same = |a: &EndpointSpec, b: &EndpointSpec| {
        a.url.trim_end_matches('/') == b.url.trim_end_matches('/')
    };
    let known = |it: &EndpointSpec| {
        let known = written.iter().find(|other| is_same(it, other));
        known.unwrap_or(it).clone()
    };
    let only_written = written
        .iter()
        .filter(|it| !found.iter().any(|other| is_same(it, other)));
    let reserve = only_written.map(|it| EndpointSpec {
        is_reserve: true,
        ..it.clone()
    });
    found.iter().map(known).chain(reserve).collect()
}
