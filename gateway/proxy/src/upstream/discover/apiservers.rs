//! Reads the apiservers' addresses from the `kubernetes` Endpoints, which stay theirs while the
//! EndpointSlice lists gateways.

use std::net::SocketAddr;

use serde_json::Value;
use sluice_kube::fields::{items, text};
use sluice_kube::{Client, Error, Path};

const ENDPOINTS: &str = "/api/v1/namespaces/default/endpoints/kubernetes";

/// The addresses under which the apiservers list themselves. Empty if they do not.
///
/// # Errors
/// The `Endpoints` object cannot be read.
pub async fn read_apiservers(client: Client<'_>) -> Result<Vec<SocketAddr>, Error> {
    let endpoints = client.get_optional(Path::fixed(ENDPOINTS)).await?;
    Ok(listed(&endpoints.unwrap_or_default()))
}

pub(super) fn listed(endpoints: &Value) -> Vec<SocketAddr> {
    // An apiserver writes one subset, so an object with more is somebody else's.
    let [subset] = items(endpoints, "/subsets") else {
        return Vec::new();
    };
    let port = subset.pointer("/ports/0/port").and_then(Value::as_u64);
    let port = port.and_then(|port| u16::try_from(port).ok());
    let address = |entry| Some(SocketAddr::new(text(entry, "/ip").parse().ok()?, port?));
    Vec::from_iter(items(subset, "/addresses").iter().filter_map(address))
}
