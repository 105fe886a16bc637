//! Tells each overload policy which APIs are aggregated, by listing the cluster's APIServices.
//!
//! They change rarely, so they are polled. If a list fails, the policy keeps what it knew.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::join_all;
use serde::Deserialize;
use serde::de::IgnoredAny;
use sluice_kube::{Client, Collection, Encoding, Error, Limits, Resource};
use sluice_proxy::upstream::Cluster;

use crate::snapshot::RoutingSnapshot;

const POLL: Duration = Duration::from_secs(30);

/// Several hundred APIServices with their CA bundles.
const LIMITS: Limits = Limits {
    bytes: 8 << 20,
    ..Limits::SMALL
};

const API_SERVICES: Resource<'_> = Resource::new("apiregistration.k8s.io", "v1", "apiservices");

/// The apiserver labels the APIServices of built-in groups and custom resources.
const NOT_LOCAL: &str = "!kube-aggregator.kubernetes.io/automanaged";

#[derive(Deserialize)]
struct ApiService {
    spec: Spec,
}

#[derive(Deserialize)]
struct Spec {
    group: String,
    version: String,
    /// Absent if the apiserver serves the API itself.
    service: Option<IgnoredAny>,
}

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
    let lists: Vec<_> = clusters.iter().map(|it| list(it.0)).collect();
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
    let collection = Collection::new(API_SERVICES.collection(""), Encoding::Json).labels(NOT_LOCAL);
    let page = Client::new(cluster, LIMITS).list(&collection).await?;
    let aggregated = |item: &bytes::Bytes| {
        let ApiService { spec } = serde_json::from_slice(item).ok()?;
        spec.service.map(|_| (spec.group, spec.version))
    };
    Ok(page.list.items.iter().filter_map(aggregated).collect())
}
