//! `GET /admin/v1/coverage`: which clients of the default cluster use this gateway.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::get;
use sluice_admin_api::status::Coverage;
use sluice_core::mode::Mode;
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_kube::{Client, Error, Limits, Path, Request};
use sluice_observe::profile::Profiles;
use sluice_proxy::upstream::Cluster;
use tokio::sync::Mutex;

use super::AdminHandles;
use super::answer::{json, refusal, refuse};
use super::explain::find_route;
use crate::direct_api::{count_nodes, items, text};
use crate::live::status::Statuses;
use crate::snapshot::{Route, RoutingSnapshot};

/// Two renewals of a node's Lease. For this long, a node that has moved counts at two replicas.
const SEEN_WITHIN: Duration = Duration::from_secs(20);

/// The dashboard asks every few seconds, and each count costs etcd a scan of the nodes' keys.
const NODES_LAST: Duration = Duration::from_secs(30);

/// Below the time for which commands wait for a replica.
const TIMEOUT: Duration = Duration::from_secs(2);

const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

struct Sources {
    snapshot: Arc<ArcSwap<RoutingSnapshot>>,
    checks: Arc<Statuses>,
    /// `None` if profiles are disabled.
    profiles: Option<Profiles>,
    /// The last attempt to list the nodes, and its time.
    nodes: Mutex<Option<(Instant, Option<Nodes>)>>,
}

#[derive(Clone)]
struct Nodes {
    workers: u64,
    /// The user names of the other nodes.
    control_plane: BTreeSet<String>,
}

pub(crate) fn routes(
    snapshot: Arc<ArcSwap<RoutingSnapshot>>,
    checks: Arc<Statuses>,
    profiles: Option<Profiles>,
) -> Router<AdminHandles> {
    let sources = Arc::new(Sources {
        snapshot,
        checks,
        profiles,
        nodes: Mutex::default(),
    });
    let handler = async move |headers: HeaderMap| match Box::pin(sources.read()).await {
        Ok(coverage) => json(&coverage),
        Err(error) => refusal(error, &headers),
    };
    Router::new().route("/admin/v1/coverage", get(handler))
}

impl Sources {
    async fn read(&self) -> Result<Coverage, Refusal> {
        let snapshot = self.snapshot.load_full();
        let route = find_route(&snapshot, None)?;
        let cluster = route.cluster().ok_or_else(|| {
            let message = "the embedded API server has no other way in".to_owned();
            refuse(StatusCode::NOT_FOUND, "NotFound", message)
        })?;
        let checks = self.checks.lock().clone();
        let own = checks.iter().find(|(name, _)| **name == *route.name);
        let service = own.map(|(_, status)| *status.service.lock());
        let service = service.unwrap_or_default();
        let mut coverage = Coverage {
            enforces: enforces(&snapshot, route),
            service_applied: service.is_applied,
            service_gateways: service.gateways as u64,
            ..Coverage::default()
        };
        // A profile covers all clusters, in which nodes can have the same name.
        if let Some(profiles) = &self.profiles
            && snapshot.destinations().count() == 1
        {
            let mut seen = profiles.recent_nodes(clock::wall(), SEEN_WITHIN);
            if !seen.is_empty()
                && let Some(nodes) = self.nodes(cluster).await
            {
                seen.retain(|user| !nodes.control_plane.contains(user));
                coverage.workers = Some(nodes.workers);
            }
            coverage.workers_seen = Some(seen.len() as u64);
        }
        Ok(coverage)
    }

    async fn nodes(&self, cluster: &Cluster) -> Option<Nodes> {
        let mut last = self.nodes.lock().await;
        if let Some((at, nodes)) = &*last
            && clock::since(*at) < NODES_LAST
        {
            return nodes.clone();
        }
        let listed = tokio::time::timeout(TIMEOUT, list_nodes(cluster)).await;
        let nodes = listed.ok().and_then(Result::ok).flatten();
        *last = Some((clock::now(), nodes.clone()));
        nodes
    }
}

/// The list of the control plane's nodes, from an apiserver's cache.
pub(crate) async fn control_plane_nodes(cluster: &Cluster) -> Result<serde_json::Value, Error> {
    let request = Request::get(Path::fixed("/api/v1/nodes"))
        .param("labelSelector", CONTROL_PLANE_LABEL)
        .param("resourceVersion", 0);
    let client = Client::new(cluster, Limits::SMALL);
    client.send(request).await?.json()
}

async fn list_nodes(cluster: &Cluster) -> Result<Option<Nodes>, Error> {
    // With a selector, an apiserver does not say how many objects remain, so this takes two lists.
    let list = control_plane_nodes(cluster).await?;
    let client = Client::new(cluster, Limits::SMALL);
    let nodes = items(&list, "/items").iter();
    let users = nodes.map(|node| format!("system:node:{}", text(node, "/metadata/name")));
    let control_plane = BTreeSet::from_iter(users);
    Ok(count_nodes(client).await.map(|all| Nodes {
        workers: all.saturating_sub(control_plane.len() as u64),
        control_plane,
    }))
}

/// Whether a client that bypasses the gateway escapes anything.
fn enforces(snapshot: &RoutingSnapshot, route: &Route) -> bool {
    let name = &*route.name;
    let is_enforced = |mode: &str| mode == Mode::Enforce.as_str();
    let cache = snapshot.cache(name);
    let overload = snapshot.overload(name);
    let guards = snapshot.guards(name).map(|guards| guards.table().status());
    let rules = route.flows.flows();
    snapshot.bin(name).is_some()
        || cache.is_some_and(|cache| cache.mode() == Mode::Enforce)
        || overload.is_some_and(|overload| is_enforced(&overload.status(clock::now()).mode))
        || guards
            .iter()
            .flatten()
            .any(|guard| is_enforced(&guard.mode))
        || rules.iter().any(|rule| is_enforced(rule.mode))
}
