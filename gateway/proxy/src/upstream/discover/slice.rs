//! What the cluster says of its own endpoints: the EndpointSlice, its list, and the events of a
//! watch on it, out of the JSON of an apiserver. Pure.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Deserializer};

use super::{PUBLISHED_BY, endpoint};
use crate::upstream::spec::EndpointSpec;

/// The slice of the service `kubernetes`, which the apiservers write.
pub(super) const NAME: &str = "kubernetes";

/// One event: the slice of 64 apiservers takes some 20 KiB.
const EVENT_MAX: usize = 1024 * 1024;

/// What a list says.
#[derive(Debug)]
pub(super) struct Listed {
    /// From where a watch goes on.
    pub(super) version: String,
    /// The endpoints, where there is such a slice.
    pub(super) found: Option<Result<Vec<EndpointSpec>, String>>,
}

/// One event of a watch.
#[derive(Debug)]
pub(super) enum Event {
    /// The slice is this now, at this version.
    Changed(Result<Vec<EndpointSpec>, String>, String),
    /// There is none any more.
    Deleted(String),
    /// Nothing has changed up to this version.
    Bookmark(String),
    /// From that version on nobody can watch any more.
    Expired,
}

#[derive(Deserialize)]
struct List {
    metadata: Metadata,
    #[serde(default, deserialize_with = "nullable")]
    items: Vec<Slice>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    #[serde(default)]
    name: String,
    #[serde(default)]
    resource_version: String,
    labels: Option<HashMap<String, String>>,
}

#[derive(Deserialize)]
struct Slice {
    #[serde(default)]
    metadata: Metadata,
    #[serde(default, deserialize_with = "nullable")]
    endpoints: Vec<SliceEndpoint>,
    #[serde(default, deserialize_with = "nullable")]
    ports: Vec<Port>,
}

#[derive(Deserialize)]
struct SliceEndpoint {
    #[serde(default, deserialize_with = "nullable")]
    addresses: Vec<String>,
    #[serde(default)]
    conditions: Conditions,
    zone: Option<String>,
}

#[derive(Default, Deserialize)]
struct Conditions {
    ready: Option<bool>,
}

#[derive(Deserialize)]
struct Port {
    port: Option<u16>,
}

#[derive(Deserialize)]
struct Line<'a> {
    #[serde(rename = "type")]
    kind: &'a str,
    #[serde(borrow)]
    object: &'a serde_json::value::RawValue,
}

#[derive(Default, Deserialize)]
struct Status {
    #[serde(default)]
    code: u16,
    #[serde(default)]
    message: String,
}

/// Go writes an empty list as `null`, as in every bookmark.
fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de>>(list: D) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(list)?.unwrap_or_default())
}

/// The ready addresses of one slice.
pub(super) fn read(json: &[u8], is_tls: bool) -> Result<Vec<EndpointSpec>, String> {
    let slice: Slice =
        serde_json::from_slice(json).map_err(|error| format!("invalid EndpointSlice: {error}"))?;
    slice.endpoints(is_tls)
}

/// What a list of slices says of the one that counts.
pub(super) fn read_list(json: &[u8], is_tls: bool) -> Result<Listed, String> {
    let list: List = serde_json::from_slice(json)
        .map_err(|error| format!("invalid EndpointSlice list: {error}"))?;
    let version = list.metadata.resource_version;
    if version.is_empty() {
        return Err("the list of EndpointSlices has no version".to_owned());
    }
    let mut slices = list.items.iter().filter(|it| it.metadata.name == NAME);
    let found = slices.next().map(|it| it.endpoints(is_tls));
    Ok(Listed { version, found })
}

/// One line of a watch; nothing where it is of no concern.
fn read_event(line: &[u8], is_tls: bool) -> Result<Option<Event>, String> {
    let no_event = |error| format!("invalid watch event: {error}");
    let Line { kind, object } = serde_json::from_slice(line).map_err(no_event)?;
    if kind == "ERROR" {
        let status: Status = serde_json::from_str(object.get()).map_err(no_event)?;
        let Status { code, message } = status;
        return match code {
            410 => Ok(Some(Event::Expired)),
            _ => Err(format!("the watch ended with {code}: {message}")),
        };
    }
    let slice: Slice = serde_json::from_str(object.get()).map_err(no_event)?;
    let version = slice.metadata.resource_version.clone();
    let is_ours = slice.metadata.name == NAME;
    Ok(match kind {
        "BOOKMARK" => Some(Event::Bookmark(version)),
        "ADDED" | "MODIFIED" if is_ours => Some(Event::Changed(slice.endpoints(is_tls), version)),
        "DELETED" if is_ours => Some(Event::Deleted(version)),
        _ => None,
    })
}

impl Slice {
    /// The ready addresses, each with the first port.
    fn endpoints(&self, is_tls: bool) -> Result<Vec<EndpointSpec>, String> {
        let (label, value) = PUBLISHED_BY;
        let manager = self.metadata.labels.as_ref().and_then(|it| it.get(label));
        if manager.is_some_and(|it| it == value) {
            return Err("the EndpointSlice lists gateways, not apiservers".to_owned());
        }
        let port = self.ports.iter().find_map(|it| it.port);
        let port = port.ok_or("the EndpointSlice has no port")?;
        // Not said is ready.
        let ready = |it: &&SliceEndpoint| it.conditions.ready != Some(false);
        let mut found = Vec::new();
        for it in self.endpoints.iter().filter(ready) {
            for address in &it.addresses {
                let address: IpAddr = address
                    .parse()
                    .map_err(|_| format!("address={address} of the EndpointSlice is invalid"))?;
                found.push(EndpointSpec {
                    zone: it.zone.clone(),
                    ..endpoint(is_tls, SocketAddr::new(address, port), None)
                });
            }
        }
        super::finish(found)
    }
}

/// Takes a watch apart into its events, one a line; bounded by [`EVENT_MAX`].
#[derive(Debug, Default)]
pub(super) struct Lines {
    held: BytesMut,
}

impl Lines {
    pub(super) fn take_in(&mut self, data: &Bytes) -> Result<(), String> {
        if self.held.len() + data.len() > EVENT_MAX {
            return Err(format!("an event of more than {EVENT_MAX} bytes"));
        }
        self.held.extend_from_slice(data);
        Ok(())
    }

    /// The next event that is whole and of concern.
    pub(super) fn next(&mut self, is_tls: bool) -> Result<Option<Event>, String> {
        while let Some(end) = self.held.iter().position(|&byte| byte == b'\n') {
            let line = self.held.split_to(end + 1);
            if line.trim_ascii().is_empty() {
                continue;
            }
            if let Some(event) = read_event(&line, is_tls)? {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }
}
