//! Reads the Service's EndpointSlice and `Endpoints`, and writes the slice as an apiserver does.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use http::Method;
use serde_json::{Value, json};
use sluice_kube::{Error, Limits, Path, Request};
use sluice_proxy::upstream::{PUBLISHED_BY, read_apiservers};

use super::PublishError;
use crate::direct_api::{Api, items, text};

pub(crate) const SERVICE: &str = "/api/v1/namespaces/default/services/kubernetes";
const SLICE: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";

/// The label by which kube-proxy and the webhooks find the slice.
pub(super) const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// As long as an apiserver allows, because each replica that is down can hold the write for a second.
const WRITE_LIMITS: Limits = Limits {
    timeout: Duration::from_secs(35),
    ..Limits::SMALL
};

/// The `kubernetes` EndpointSlice.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Slice {
    pub(crate) is_of_gateways: bool,
    pub(crate) listed: BTreeSet<SocketAddr>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Write {
    Real,
    DryRun,
}

pub(super) fn address_type(ip: IpAddr) -> &'static str {
    if ip.is_ipv4() { "IPv4" } else { "IPv6" }
}

pub(super) fn endpoint(ip: IpAddr) -> Value {
    json!({"addresses": [ip], "conditions": {"ready": true}})
}

pub(super) fn ports(port: u16) -> Value {
    json!([{"name": "https", "protocol": "TCP", "port": port}])
}

/// The apiservers' own list, which stays theirs while the slice is moved.
pub(crate) async fn apiservers(api: &Api) -> Result<Vec<SocketAddr>, Error> {
    read_apiservers(api.client()).await
}

/// The apiservers that the cluster lists, whether or not the slice is moved.
pub(crate) async fn listed_apiservers(api: &Api) -> Result<Vec<SocketAddr>, Error> {
    let slice = Slice::read(api).await?;
    if slice.is_of_gateways {
        return apiservers(api).await;
    }
    Ok(Vec::from_iter(slice.listed))
}

impl Slice {
    pub(super) fn of(slice: &Value) -> Slice {
        let port = slice.pointer("/ports/0/port").and_then(Value::as_u64);
        let port = port.and_then(|port| u16::try_from(port).ok());
        let listed = items(slice, "/endpoints").iter().filter_map(|endpoint| {
            let ip: IpAddr = text(endpoint, "/addresses/0").parse().ok()?;
            Some(SocketAddr::new(ip, port?))
        });
        let labels = slice.pointer("/metadata/labels");
        let (label, gateways) = PUBLISHED_BY;
        let manager = labels.and_then(|labels| labels.get(label));
        Slice {
            is_of_gateways: manager.is_some_and(|manager| manager == gateways),
            listed: listed.collect(),
        }
    }

    /// Empty if the slice does not exist.
    pub(crate) async fn read(api: &Api) -> Result<Slice, Error> {
        let slice = api.client().get_optional(Path::fixed(SLICE)).await?;
        Ok(Slice::of(&slice.unwrap_or_default()))
    }

    /// Writes the apiservers' list, and returns what the webhooks have made of it. It needs no
    /// resource version, because an apiserver asks the webhooks again after a conflict.
    pub(crate) async fn rewrite(api: &Api, write: Write) -> Result<Slice, PublishError> {
        let apiservers = apiservers(api).await?;
        let first = apiservers.first().ok_or(PublishError::NoEndpoints)?;
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": "kubernetes", "labels": {SERVICE_LABEL: "kubernetes"}},
            "addressType": address_type(first.ip()),
            "endpoints": Value::from_iter(apiservers.iter().map(SocketAddr::ip).map(endpoint)),
            "ports": ports(first.port()),
        });
        let mut request = Request::new(Method::PUT, Path::fixed(SLICE))
            .body("application/json", slice.to_string().into());
        if write == Write::DryRun {
            request = request.param("dryRun", "All");
        }
        let response = api.client_with(WRITE_LIMITS).send(request).await?;
        Ok(Slice::of(&response.json()?))
    }

    /// Empty while it lists the apiservers.
    pub(crate) fn gateways(&self) -> BTreeSet<SocketAddr> {
        if self.is_of_gateways {
            self.listed.clone()
        } else {
            BTreeSet::new()
        }
    }
}
