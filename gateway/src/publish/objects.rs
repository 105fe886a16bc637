//! Reads and writes the EndpointSlice and the Lease, by server-side apply.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use http::{Method, StatusCode};
use serde_json::{Value, json};
use sluice_kube::{Error, Path, Request};
use sluice_proxy::upstream::PUBLISHED_BY;

use super::LEASE;
use crate::direct_api::{Api, items, text};

const SLICE: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";

/// Each replica has one annotation on the Lease, with its address and a changing value.
const HEARTBEAT: &str = "replica.sluice.io/";

/// The `kubernetes` EndpointSlice.
#[derive(Debug, Default)]
pub(crate) struct Slice {
    /// Empty if the slice does not exist.
    version: String,
    address_type: String,
    pub(crate) is_of_gateways: bool,
    pub(crate) listed: BTreeSet<SocketAddr>,
}

fn address_type(address: SocketAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

impl Slice {
    pub(crate) async fn read(api: &Api) -> Result<Slice, Error> {
        let Some(slice) = api.client().get_optional(Path::fixed(SLICE)).await? else {
            return Ok(Slice::default());
        };
        let port = slice.pointer("/ports/0/port").and_then(Value::as_u64);
        let port = port.and_then(|it| u16::try_from(it).ok());
        let listed = items(&slice, "/endpoints").iter().filter_map(|endpoint| {
            let ip: IpAddr = text(endpoint, "/addresses/0").parse().ok()?;
            Some(SocketAddr::new(ip, port?))
        });
        let labels = slice.pointer("/metadata/labels");
        let (label, gateways) = PUBLISHED_BY;
        let manager = labels.and_then(|it| it.get(label));
        Ok(Slice {
            version: text(&slice, "/metadata/resourceVersion").to_owned(),
            address_type: text(&slice, "/addressType").to_owned(),
            is_of_gateways: manager.is_some_and(|it| it == gateways),
            listed: listed.collect(),
        })
    }

    pub(super) fn can_list(&self, address: SocketAddr) -> bool {
        self.version.is_empty() || self.address_type == address_type(address)
    }

    /// Deletes the slice, unless it has changed since it was read.
    pub(super) async fn delete(&self, api: &Api) -> Result<(), Error> {
        let options = json!({"preconditions": {"resourceVersion": self.version}});
        let request = Request::new(Method::DELETE, Path::fixed(SLICE))
            .body("application/json", options.to_string().into());
        let response = api.client().send(request).await?;
        match response.status {
            StatusCode::CONFLICT | StatusCode::NOT_FOUND => Ok(()),
            _ => response.success().map(drop),
        }
    }

    /// Lists `addresses`, which share a port. Returns false if the slice has changed since it was read.
    pub(super) async fn replace(
        &self,
        api: &Api,
        addresses: &BTreeSet<SocketAddr>,
    ) -> Result<bool, Error> {
        let first = addresses
            .first()
            .ok_or(Error::InvalidRequest("no address to publish"))?;
        let endpoint = |it: &SocketAddr| json!({"addresses": [it.ip().to_string()], "conditions": {"ready": true}});
        let (label, gateways) = PUBLISHED_BY;
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {
                "name": "kubernetes",
                "resourceVersion": self.version,
                "labels": {"kubernetes.io/service-name": "kubernetes", label: gateways},
            },
            "addressType": address_type(*first),
            "endpoints": addresses.iter().map(endpoint).collect::<Vec<_>>(),
            "ports": [{"name": "https", "protocol": "TCP", "port": first.port()}],
        });
        let request = Request::apply(Path::fixed(SLICE), "sluice", &slice);
        let response = api.client().send(request).await?;
        if response.status == StatusCode::CONFLICT {
            return Ok(false);
        }
        response.success().map(|_| true)
    }
}

/// Sets a replica's heartbeat, or with `None` removes it, and returns the heartbeats of all.
pub(super) async fn heartbeat(
    api: &Api,
    replica: SocketAddr,
    value: Option<&str>,
) -> Result<Vec<(SocketAddr, String)>, Error> {
    // Annotation names allow neither colons nor a leading hyphen.
    let id = format!("ip-{}-{}", replica.ip(), replica.port()).replace(':', "-");
    let metadata = match value {
        Some(value) => {
            let key = format!("{HEARTBEAT}{id}");
            let value = format!("{replica} {value}");
            json!({"name": LEASE, "annotations": {key: value}})
        }
        None => json!({"name": LEASE}),
    };
    let lease =
        json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata});
    let path = Path::fixed(LEASES).join(LEASE);
    let manager = format!("sluice-{id}");
    let request = Request::apply(path, &manager, &lease);
    let lease = api.client().send(request).await?.json()?;
    let annotations = lease.pointer("/metadata/annotations");
    let annotations = annotations.and_then(Value::as_object).into_iter().flatten();
    let heartbeats = annotations.filter_map(|(key, value)| {
        key.strip_prefix(HEARTBEAT)?;
        let (address, value) = value.as_str()?.split_once(' ')?;
        Some((address.parse().ok()?, value.to_owned()))
    });
    Ok(heartbeats.collect())
}
