//! Tells each overload policy which APIs are aggregated, by listing the cluster's APIServices.
//!
//! They change rarely, so they are polled. If a list fails, the policy keeps what it knew.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::join_all;
use sluice_kube::{ApiService, Client, Collection, Encoding, Error, Limits};
use sluice_proxy::upstream::Cluster;

use crate::snapshot::RoutingSnapshot;

const POLL: Duration = Duration::from_secs(30);

/// Several hundred APIServices with their CA bundles.
const LIMITS: Limits = Limits {
    bytes: 8 << 20,
    ..Limits::SMALL
};

/// The apiserver labels the APIServices of built-in groups and custom resources.
const NOT_LOCAL: &str = "!kube-aggregator.kubernetes.io/automanaged";

/// Runs until it is dropped.
pub(crate) async fn poll(snapshot: Arc<ArcSwap<RoutingSnapshot>>) {
    let mut failing = BTreeSet::new();
    loop {
        failing = refresh(&snapshot.load_full(), &failing).await;
        tokio::time::sleep(POLL).await;
    }
}

/// Returns the clusters whose list failed, and logs those that were not `failing` before.
async fn refresh(snapshot: &RoutingSnapshot, failing: &BTreeSet<String>) -> BTreeSet<String> {
    let clusters: Vec<_> = snapshot.overloads().collect();
    let lists: Vec<_> = clusters.iter().map(|&(cluster, _)| list(cluster)).collect();
    let mut failed = BTreeSet::new();
    for (listed, (cluster, overload)) in join_all(lists).await.into_iter().zip(clusters) {
        match listed {
            Ok(apis) => overload.set_aggregated(apis),
            Err(error) => {
                let cluster = cluster.name();
                if !failing.contains(&cluster) {
                    tracing::warn!(
                        cluster,
                        %error,
                        "cannot list APIServices; requests to aggregated APIs other than metrics may take seats"
                    );
                }
                failed.insert(cluster);
            }
        }
    }
    failed
}

/// The group and version of each aggregated API.
async fn list(cluster: &Cluster) -> Result<Vec<(String, String)>, Error> {
    let collection =
        Collection::new(ApiService::RESOURCE.collection(""), Encoding::Json).labels(NOT_LOCAL);
    let page = match Client::new(cluster, LIMITS).list(&collection).await {
        // A server without an aggregator.
        Err(error) if error.status() == Some(http::StatusCode::NOT_FOUND) => return Ok(Vec::new()),
        listed => listed?,
    };
    let aggregated = |item: &bytes::Bytes| {
        let api = ApiService::decode(item).ok()?;
        api.is_aggregated().then_some((api.group, api.version))
    };
    Ok(page.list.items.iter().filter_map(aggregated).collect())
}
