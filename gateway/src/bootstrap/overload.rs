//! Connects overload protection to the rest of the process: endpoints, probes and cache sizes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use sluice_core::runtime::clock;
use sluice_policy::breakers::AutomaticBreakers;
use sluice_policy::overload::{Status, TICK};
use sluice_policy::rules::LiveState;
use tokio::time::{sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::ring_settings;
use super::scrape::{self, ScrapeError};
use crate::admin::AuditSink;
use crate::snapshot::RoutingSnapshot;

/// A probe that takes this long counts as slow. One starts per tick, so ten can be in flight.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the overload policies of all clusters until `stop` is cancelled.
pub(super) async fn run(
    snapshot: Arc<ArcSwap<RoutingSnapshot>>,
    live: Arc<LiveState>,
    audit: Arc<dyn AuditSink>,
    stop: CancellationToken,
) {
    let mut breakers = AutomaticBreakers::new(live.breakers_handle());
    update_aggregated_apis(&snapshot.load());
    let mut review_due = clock::next_second();
    while stop
        .run_until_cancelled(next_tick(snapshot.load_full()))
        .await
        .is_some()
    {
        let snapshot = snapshot.load_full();
        let now = clock::now();
        for (index, (cluster, overload)) in snapshot.overloads().enumerate() {
            overload.tick(|subset| cluster.serving_endpoints(subset), now);
            start_readings(&snapshot, index, now);
            for endpoint in overload.start_probes(now) {
                tokio::spawn(probe(Arc::clone(&snapshot), index, endpoint));
            }
        }
        if now >= review_due {
            review_due = clock::next_second();
            update_aggregated_apis(&snapshot);
            update_resource_sizes(&snapshot, &live, now);
            let overloads = snapshot.overloads().map(|(_, overload)| overload);
            for change in breakers.review(overloads, now) {
                audit.record(&super::breakers::to_admin_change(change));
            }
        }
    }
}

/// Waits for [`TICK`] once some cluster is busy, or else for the next second.
async fn next_tick(snapshot: Arc<RoutingSnapshot>) {
    let mut busy = FuturesUnordered::new();
    for (_, overload) in snapshot.overloads() {
        busy.push(overload.busy());
    }
    tokio::select! {
        Some(()) = busy.next() => sleep(TICK).await,
        () = sleep_until(clock::next_second().into()) => {}
    }
}

/// Probes an endpoint of the cluster with the policy at `index`.
async fn probe(snapshot: Arc<RoutingSnapshot>, index: usize, endpoint: Arc<str>) {
    let Some((cluster, overload)) = snapshot.overloads().nth(index) else {
        return;
    };
    if let Some(latency) = cluster.measure_latency(&endpoint, PROBE_TIMEOUT).await {
        overload.record_probe(&endpoint, latency, clock::now());
    }
}

/// Starts the readings that are due for the policy at `index`. No apiserver is scraped twice for them.
fn start_readings(snapshot: &Arc<RoutingSnapshot>, index: usize, now: Instant) {
    let Some((cluster, overload)) = snapshot.overloads().nth(index) else {
        return;
    };
    let mut for_etcd = None;
    if overload.start_etcd_reading(now) {
        for_etcd = cluster.endpoints_by_preference().into_iter().next();
        if for_etcd.is_none() {
            overload.record_etcd_size(Err(ScrapeError::NoEndpoint), now);
        }
    }
    let for_memory = overload.start_memory_readings(for_etcd.as_deref(), now);
    if let Some(endpoint) = for_memory.first() {
        let resources = overload.start_version_lookups(now);
        if !resources.is_empty() {
            let endpoint = Arc::clone(endpoint);
            tokio::spawn(look_up(Arc::clone(snapshot), index, endpoint, resources));
        }
    }
    let only_for_etcd = for_etcd.iter().filter(|it| !for_memory.contains(it));
    for endpoint in for_memory.iter().chain(only_for_etcd) {
        let reading = Reading {
            endpoint: Arc::clone(endpoint),
            is_for_etcd: for_etcd.as_ref() == Some(endpoint),
            is_for_memory: for_memory.contains(endpoint),
        };
        tokio::spawn(read(Arc::clone(snapshot), index, reading));
    }
}

async fn look_up(
    snapshot: Arc<RoutingSnapshot>,
    index: usize,
    endpoint: Arc<str>,
    resources: Vec<Arc<str>>,
) {
    let Some((cluster, overload)) = snapshot.overloads().nth(index) else {
        return;
    };
    let lookup = Box::pin(ring_settings::look_up(
        cluster, &endpoint, &resources, overload,
    ));
    if let Err(error) = lookup.await {
        let endpoint = &*endpoint;
        tracing::warn!(endpoint, %error, "cannot count the served versions of a resource");
    }
}

/// One scrape of an apiserver's metrics.
struct Reading {
    endpoint: Arc<str>,
    is_for_etcd: bool,
    is_for_memory: bool,
}

async fn read(snapshot: Arc<RoutingSnapshot>, index: usize, reading: Reading) {
    let Some((cluster, overload)) = snapshot.overloads().nth(index) else {
        return;
    };
    let metrics = scrape::read(cluster, &reading.endpoint).await;
    let now = clock::now();
    if reading.is_for_memory {
        match &metrics {
            Ok(metrics) => overload.record_memory(&reading.endpoint, metrics.memory(), now),
            Err(error) => overload.record_memory(&reading.endpoint, Err(error), now),
        }
    }
    if reading.is_for_etcd {
        match metrics {
            Ok(metrics) => {
                overload.record_etcd_size(metrics.database(), now);
                overload.record_resource_sizes(metrics.objects(), &metrics.bytes);
                overload.record_etcd_objects(metrics.objects().clone());
            }
            Err(error) => overload.record_etcd_size(Err(error), now),
        }
    }
}

/// Tells each policy which APIs are aggregated. Every upstream cluster has a cache that knows them.
fn update_aggregated_apis(snapshot: &RoutingSnapshot) {
    for (cluster, cache) in snapshot.caches() {
        let overload = snapshot.overload(cluster);
        cache.share_api_services(overload.is_some());
        if let Some(overload) = overload {
            overload.set_aggregated(cache.aggregated_apis());
        }
    }
}

/// Passes the size of each cached resource to the cost model, which estimates the cost of lists.
fn update_resource_sizes(snapshot: &RoutingSnapshot, live: &LiveState, now: Instant) {
    // A feed that is not ready may hold only part of its objects.
    for feed in super::cache::status(snapshot)
        .iter()
        .filter(|it| it.is_ready())
    {
        let (resource, group) = feed
            .resource
            .split_once('.')
            .unwrap_or((&feed.resource, ""));
        live.costs()
            .set_size(&feed.cluster, group, resource, feed.object_bytes, now);
    }
}

/// The state of all policies.
pub(super) fn status(snapshot: &RoutingSnapshot) -> Vec<Status> {
    let now = clock::now();
    snapshot.overloads().map(|(_, it)| it.status(now)).collect()
}
