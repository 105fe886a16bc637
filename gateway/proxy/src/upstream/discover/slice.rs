//! Reads the apiservers' addresses from the `kubernetes` EndpointSlice.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use serde::Deserialize;
use sluice_objects::raw::{self, List};

use super::error::DiscoveryError;
use super::{PUBLISHED_BY, endpoint, normalize};
use crate::upstream::spec::EndpointSpec;

/// The slice that apiservers maintain for the Service `kubernetes`.
pub(super) const NAME: &str = "kubernetes";

/// Lists are optional because Go writes an empty one as `null`.
#[derive(Debug, Deserialize)]
pub(super) struct Slice {
    #[serde(default)]
    metadata: Metadata,
    endpoints: Option<Vec<SliceEndpoint>>,
    ports: Option<Vec<Port>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    resource_version: String,
    labels: Option<HashMap<String, String>>,
}

#[derive(Debug, Deserialize)]
struct SliceEndpoint {
    addresses: Option<Vec<String>>,
    #[serde(default)]
    conditions: Conditions,
    zone: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
struct Conditions {
    ready: Option<bool>,
}

#[derive(Debug, Deserialize)]
struct Port {
    port: Option<u16>,
}

impl Slice {
    /// `None` for a slice with another name.
    pub(super) fn read_if_named(json: &[u8]) -> Result<Option<Slice>, DiscoveryError> {
        Ok(Some(Slice::read(json)?).filter(|it| it.metadata.name == NAME))
    }

    pub(super) fn read(json: &[u8]) -> Result<Slice, DiscoveryError> {
        Ok(raw::typed(json)?)
    }

    pub(super) fn find(list: &List) -> Result<Option<Slice>, DiscoveryError> {
        let mut items = list.items.iter();
        items
            .find_map(|it| Slice::read_if_named(it).transpose())
            .transpose()
    }

    pub(super) fn into_version(self) -> String {
        self.metadata.resource_version
    }

    /// The ready addresses, each with the first port.
    pub(super) fn endpoints(&self, is_tls: bool) -> Result<Vec<EndpointSpec>, DiscoveryError> {
        let (label, value) = PUBLISHED_BY;
        let manager = self.metadata.labels.as_ref().and_then(|it| it.get(label));
        if manager.is_some_and(|it| it == value) {
            return Err(DiscoveryError::ListsGateways);
        }
        let port = self.ports.iter().flatten().find_map(|it| it.port);
        let port = port.ok_or(DiscoveryError::NoPort)?;
        // An absent condition means ready.
        let is_ready = |it: &&SliceEndpoint| it.conditions.ready != Some(false);
        let mut found = Vec::new();
        for ready in self.endpoints.iter().flatten().filter(is_ready) {
            for address in ready.addresses.iter().flatten() {
                let address: IpAddr = address
                    .parse()
                    .map_err(|_| DiscoveryError::Address(address.clone()))?;
                found.push(EndpointSpec {
                    zone: ready.zone.clone(),
                    ..endpoint(is_tls, SocketAddr::new(address, port), None)
                });
            }
        }
        normalize(found)
    }
}
