//! The JSON patch by which a replica lists itself in the EndpointSlice. Pure.
//!
//! `failurePolicy: Ignore` does not cover a patch that fails to apply, or whose result is invalid.
//! Either would fail the apiserver's write, so each operation needs only what was found in the slice.

use std::net::SocketAddr;

use serde_json::{Value, json};
use sluice_proxy::upstream::PUBLISHED_BY;

use super::address::is_routable;
use super::objects::{Slice, address_type, endpoint, ports};
use crate::direct_api::text;

/// The first of a replica's addresses that the slice of an admission request can list.
pub(super) fn fitting(request: &Value, own: &[SocketAddr]) -> Option<SocketAddr> {
    let is_the_slice = text(request, "/object/kind") == "EndpointSlice"
        && text(request, "/namespace") == "default"
        && text(request, "/object/metadata/name") == "kubernetes";
    let slice = Slice::of(request.get("object").filter(|_| is_the_slice)?);
    let gateways = slice.gateways();
    own.iter().copied().find(|address| {
        is_routable(address.ip())
            && address.port() != 0
            && address_type(address.ip()) == text(request, "/object/addressType")
            // A slice has one port for all its addresses.
            && gateways.iter().all(|other| other.port() == address.port())
    })
}

/// The first replica replaces the apiservers' addresses, and later ones add theirs.
pub(super) fn listing(slice: &Value, own: SocketAddr) -> Value {
    let add = |path: &str, value: Value| json!({"op": "add", "path": path, "value": value});
    let gateways = Slice::of(slice).gateways();
    if gateways.contains(&own) {
        return json!([]);
    }
    if !gateways.is_empty() {
        return json!([add("/endpoints/-", endpoint(own.ip()))]);
    }
    let labels = slice.pointer("/metadata/labels").and_then(Value::as_object);
    let mut labels = labels.cloned().unwrap_or_default();
    let (label, value) = PUBLISHED_BY;
    labels.insert(label.to_owned(), value.into());
    json!([
        add("/metadata/labels", labels.into()),
        add("/endpoints", json!([endpoint(own.ip())])),
        add("/ports", ports(own.port())),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    /// As an apiserver's reconciler writes it.
    fn request() -> Value {
        json!({"namespace": "default", "object": {
            "kind": "EndpointSlice",
            "metadata": {"name": "kubernetes", "labels": {"kubernetes.io/service-name": "kubernetes"}},
            "addressType": "IPv4",
            "endpoints": [{"addresses": ["10.0.0.1"]}, {"addresses": ["10.0.0.9"]}],
            "ports": ports(6443),
        }})
    }

    /// Panics where an apiserver would fail the write.
    fn admit(slice: &mut Value, own: &str) {
        for operation in listing(slice, address(own)).as_array().unwrap() {
            let (parent, key) = text(operation, "/path").rsplit_once('/').unwrap();
            let value = operation["value"].clone();
            match slice.pointer_mut(parent).unwrap() {
                Value::Array(list) if key == "-" => list.push(value),
                other => drop(other.as_object_mut().unwrap().insert(key.to_owned(), value)),
            }
        }
    }

    #[test]
    fn the_first_replica_replaces_the_apiservers_and_later_ones_join_it() {
        let (label, value) = PUBLISHED_BY;
        for mut slice in [
            request()["object"].take(),
            // The last apiserver to stop leaves no lists.
            json!({"metadata": {}, "endpoints": null, "ports": null}),
            json!({"metadata": {"labels": {label: value}}}),
        ] {
            for own in ["10.0.0.1:8443", "10.0.0.2:8443", "10.0.0.1:8443"] {
                admit(&mut slice, own);
            }
            let both = ["10.0.0.1:8443", "10.0.0.2:8443"].map(address);
            assert_eq!(Slice::of(&slice).gateways(), both.into());
            assert_eq!(slice["endpoints"].as_array().unwrap().len(), 2);
        }
    }

    #[test]
    fn a_replica_lists_no_address_that_the_slice_cannot_have() {
        let own = address("10.0.0.2:8443");
        let unfit = ["[fd00::2]:8443", "127.0.1.1:8443", "169.254.0.1:8443"].map(address);
        assert_eq!(fitting(&request(), &unfit), None);
        assert_eq!(fitting(&request(), &[unfit[0], own]), Some(own));
        for (pointer, other) in [
            ("/namespace", "kube-system"),
            ("/object/kind", "Endpoints"),
            ("/object/metadata/name", "kubernetes-mirror"),
            ("/object/addressType", "FQDN"),
        ] {
            let mut request = request();
            *request.pointer_mut(pointer).unwrap() = other.into();
            assert_eq!(fitting(&request, &[own]), None, "{pointer}");
        }
        let mut moved = request();
        admit(&mut moved["object"], "10.0.0.1:7443");
        assert_eq!(fitting(&moved, &[own]), None);
    }
}
