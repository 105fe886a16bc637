//! Finds the apiservers that discovery has dropped, although their control-plane node exists.
//!
//! A crashed apiserver leaves the `kubernetes` EndpointSlice within half a minute, just as one does
//! that was removed on purpose. Only its node tells the two apart, also after a gateway's restart.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use serde_json::Value;
use sluice_core::runtime::clock;
use sluice_kube::{Client, Error, Limits, Path, Request};
use sluice_proxy::upstream::{Cluster, EjectionState, EndpointView, ProbeState};

use super::gauges;
use crate::admin::coverage::control_plane_nodes;
use crate::direct_api::{items, text};
use crate::snapshot::RoutingSnapshot;

pub(super) const FIX: &str = "start the apiserver on that host; if it was removed on purpose, delete its node with `kubectl delete node`";

const CAUSE: &str = "the cluster no longer lists it, but its control-plane node exists";

/// kubeadm's annotation of an apiserver's mirror pod, as a JSON pointer.
const ADVERTISED: &str = "/items/0/metadata/annotations/kubeadm.kubernetes.io~1kube-apiserver.advertise-address.endpoint";

/// How often the endpoints are compared with those of the last read, which sends no request.
const TICK: Duration = Duration::from_secs(2);

/// While an apiserver is absent, an operator may be waiting for the deletion of its node to show.
const READ_AGAIN_WHILE_ABSENT: Duration = Duration::from_secs(10);

/// An apiserver has no index of labels, and compares every node in its cache.
const READ_AGAIN: Duration = Duration::from_secs(300);

/// What the nodes of each cluster have last shown, by the cluster's name.
#[derive(Default)]
pub(super) struct AbsentApiservers(Mutex<BTreeMap<String, Reading>>);

#[derive(Clone)]
struct Reading {
    at: Instant,
    /// The apiservers that the cluster listed at that time.
    listed: Vec<Arc<str>>,
    /// The apiserver of each control-plane node.
    expected: Vec<SocketAddr>,
}

impl AbsentApiservers {
    /// Describes them as endpoints that are down, for the status and the metrics.
    pub(super) fn of(&self, cluster: &Cluster) -> Vec<EndpointView> {
        let reading = self.0.lock().get(&cluster.name()).cloned();
        let expected = reading.map(|reading| reading.expected).unwrap_or_default();
        let known = cluster.endpoints();
        let is_absent = |address: &SocketAddr| {
            let mut addresses = known.iter().filter_map(|endpoint| address_in(&endpoint.id));
            !addresses.any(|other| other == *address)
        };
        expected.into_iter().filter(is_absent).map(view).collect()
    }

    /// Runs until it is dropped.
    pub(super) async fn follow(self: Arc<Self>, snapshot: Arc<ArcSwap<RoutingSnapshot>>) {
        loop {
            tokio::time::sleep_until((clock::next_second() + TICK).into()).await;
            let clusters = gauges::clusters(&snapshot.load());
            let mut readings = BTreeMap::new();
            for cluster in clusters {
                if let Some(listed) = cluster.listed_endpoints() {
                    let reading = Box::pin(self.refresh(&cluster, listed)).await;
                    readings.extend(reading.map(|reading| (cluster.name(), reading)));
                }
            }
            *self.0.lock() = readings;
        }
    }

    /// A read that fails leaves the last result.
    async fn refresh(&self, cluster: &Cluster, listed: Vec<Arc<str>>) -> Option<Reading> {
        let last = self.0.lock().get(&cluster.name()).cloned();
        let pause = if self.of(cluster).is_empty() {
            READ_AGAIN
        } else {
            READ_AGAIN_WHILE_ABSENT
        };
        let is_current = |last: &Reading| last.listed == listed && clock::since(last.at) < pause;
        if last.as_ref().is_some_and(is_current) || cluster.checkable_endpoints().is_empty() {
            return last;
        }
        let expected = match read(cluster, &listed).await {
            Ok(expected) => expected,
            // The right is optional, so asking again soon would only fill the audit log.
            Err(error) if error.status() == Some(http::StatusCode::FORBIDDEN) => Vec::new(),
            Err(_) => return last,
        };
        Some(Reading {
            at: clock::now(),
            listed,
            expected,
        })
    }
}

fn address_in(url: &str) -> Option<SocketAddr> {
    url.split_once("://")?.1.trim_end_matches('/').parse().ok()
}

fn view(address: SocketAddr) -> EndpointView {
    EndpointView {
        id: format!("https://{address}").into(),
        probe: ProbeState::Unready,
        probe_fault: Some(CAUSE.into()),
        gate: EjectionState::Admitting,
        in_flight: 0,
        long_running: 0,
        served: 0,
        failed: 0,
        connections: 0,
        connections_opened: 0,
    }
}

async fn read(cluster: &Cluster, listed: &[Arc<str>]) -> Result<Vec<SocketAddr>, Error> {
    let listed = Vec::from_iter(listed.iter().filter_map(|url| address_in(url)));
    let list = control_plane_nodes(cluster).await?;
    let nodes = items(&list, "/items");
    let mut expected = Vec::new();
    for node in nodes {
        let mut address = listed_at(node, &listed);
        if address.is_none() {
            address = advertised(cluster, text(node, "/metadata/name")).await;
        }
        expected.extend(address.or_else(|| like_the_others(node, nodes, &listed)));
    }
    Ok(expected)
}

fn addresses(node: &Value) -> impl Iterator<Item = IpAddr> {
    let entries = items(node, "/status/addresses").iter();
    entries.filter_map(|entry| text(entry, "/address").parse().ok())
}

fn listed_at(node: &Value, listed: &[SocketAddr]) -> Option<SocketAddr> {
    let is_own = |apiserver: &SocketAddr| addresses(node).any(|ip| ip == apiserver.ip());
    listed.iter().copied().find(is_own)
}

/// On a host with several networks, this need not be an address of the node.
async fn advertised(cluster: &Cluster, node: &str) -> Option<SocketAddr> {
    let request = Request::get(Path::fixed("/api/v1/namespaces/kube-system/pods"))
        .param(
            "fieldSelector",
            format!("metadata.name=kube-apiserver-{node}"),
        )
        .param("resourceVersion", 0);
    let response = Client::new(cluster, Limits::SMALL).send(request).await;
    let pods = response.ok()?.json().ok()?;
    text(&pods, ADVERTISED).parse().ok()
}

/// The node's own address, if every listed apiserver has that of a node.
fn like_the_others(node: &Value, nodes: &[Value], listed: &[SocketAddr]) -> Option<SocketAddr> {
    let has_node = |apiserver: &SocketAddr| {
        let mut all = nodes.iter().flat_map(addresses);
        all.any(|ip| ip == apiserver.ip())
    };
    let model = listed.first().filter(|_| listed.iter().all(has_node))?;
    let ip = addresses(node).find(|ip| ip.is_ipv4() == model.is_ipv4())?;
    Some(SocketAddr::new(ip, model.port()))
}
