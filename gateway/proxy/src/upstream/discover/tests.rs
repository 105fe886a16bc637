//! Slices are read as apiservers write them, and merged with the configured endpoints.

use bytes::Bytes;
use sluice_objects::raw::{self, Encoding, Event};

use super::slice::Slice;
use super::*;

fn read(json: &[u8], is_tls: bool) -> Result<Vec<EndpointSpec>, DiscoveryError> {
    Slice::read(json)?.endpoints(is_tls)
}

fn find(list: impl Into<Bytes>) -> Option<Slice> {
    Slice::find(&raw::list(Encoding::Json, &list.into()).unwrap()).unwrap()
}

fn urls(endpoints: &[EndpointSpec]) -> Vec<&str> {
    endpoints.iter().map(|it| it.url.as_str()).collect()
}

#[test]
fn slices_give_their_ready_addresses() {
    let slice = br#"{"kind":"EndpointSlice","addressType":"IPv4",
        "endpoints":[{"addresses":["10.0.0.2"],"conditions":{"ready":true}},
            {"addresses":["10.0.0.1"],"zone":"a"},
            {"addresses":["10.0.0.3"],"conditions":{"ready":false}}],
        "ports":[{"name":"https","port":6443,"protocol":"TCP"}]}"#;
    let found = read(slice, true).unwrap();
    assert_eq!(
        urls(&found),
        ["https://10.0.0.1:6443", "https://10.0.0.2:6443"]
    );
    assert_eq!(found[0].zone.as_deref(), Some("a"));
    let v6 = br#"{"endpoints":[{"addresses":["fd00::1"]}],"ports":[{"port":443}]}"#;
    assert_eq!(urls(&read(v6, false).unwrap()), ["http://[fd00::1]:443"]);
    for bad in [
        &b"{}"[..],
        b"no",
        // A slice that Sluice publishes lists gateways, not apiservers.
        br#"{"metadata":{"labels":{"endpointslice.kubernetes.io/managed-by":"sluice.io"}},
            "endpoints":[{"addresses":["10.0.0.1"]}],"ports":[{"port":8443}]}"#,
        br#"{"endpoints":[{"addresses":["x"]}],"ports":[{"port":1}]}"#,
    ] {
        assert!(read(bad, true).is_err());
    }
    assert!(normalize(Vec::new()).is_err());
}

#[test]
fn endpoints_count_only_as_the_apiservers_write_them() {
    let subset = serde_json::json!({"addresses": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}], "ports": [{"port": 6443}]});
    let listed = |count| apiservers::listed(&serde_json::json!({"subsets": vec![&subset; count]}));
    let both: [SocketAddr; 2] = ["10.0.0.1:6443", "[fd00::1]:6443"].map(|at| at.parse().unwrap());
    assert_eq!(listed(1), both);
    assert_eq!(listed(0), []);
    assert_eq!(listed(2), []);
}

#[test]
fn only_the_slice_named_kubernetes_counts() {
    let list = |items: &str| find(format!(r#"{{"metadata":{{}},"items":[{items}]}}"#));
    let slice = r#"{"metadata":{"name":"kubernetes"},"endpoints":[{"addresses":["10.0.0.1"]}],"ports":[{"port":6443}]}"#;
    let other = r#"{"metadata":{"name":"other"},"endpoints":[],"ports":[]}"#;
    let found = list(&format!("{other},{slice}")).unwrap().endpoints(true);
    assert_eq!(urls(&found.unwrap()), ["https://10.0.0.1:6443"]);
    assert!(list(other).is_none());
    let empty = r#"{"metadata":{"name":"kubernetes"},"endpoints":null,"ports":[{"port":1}]}"#;
    let found = list(empty).unwrap().endpoints(true);
    assert!(matches!(found, Err(DiscoveryError::NoEndpoints)));
    assert!(Slice::read_if_named(b"7").is_err());
}

#[test]
fn discovered_endpoints_come_first_and_configured_ones_are_kept() {
    let mut configured =
        ["https://10.0.0.1:6443/", "https://lb:6443"].map(|url| EndpointSpec::new(url.to_owned()));
    configured[0].labels = vec!["big".to_owned()];
    let found = ["https://10.0.0.1:6443", "https://10.0.0.2:6443"]
        .map(|url| EndpointSpec::new(url.to_owned()));
    let merged = merge(&configured, &found);
    assert_eq!(
        urls(&merged),
        [
            "https://10.0.0.1:6443/",
            "https://10.0.0.2:6443",
            "https://lb:6443"
        ]
    );
    assert_eq!(merged[0].labels, ["big"]);
    let reserve: Vec<bool> = merged.iter().map(|it| it.is_reserve).collect();
    assert_eq!(reserve, [false, false, true]);
    assert_eq!(urls(&merge(&configured, &[])), urls(&configured));
}

/// The files in `testdata` are unedited responses of kube-apiserver 1.36.
#[test]
fn real_responses_are_parsed() {
    const URL: &str = "https://192.0.2.1:22143";
    let found = read(include_bytes!("testdata/slice.json"), true).unwrap();
    assert_eq!(urls(&found), [URL]);
    let listed = find(include_str!("testdata/list.json")).unwrap();
    assert_eq!(urls(&listed.endpoints(true).unwrap()), [URL]);
    assert!(find(include_str!("testdata/empty-list.json")).is_none());

    let lines = include_str!("testdata/watch.jsonl").lines();
    let events = lines.map(|it| raw::event(Encoding::Json, &it.into()).unwrap().unwrap());
    let events: Vec<_> = events.collect();
    let [Event::Added(added), Event::Bookmark(version)] = &events[..] else {
        panic!("{events:?}");
    };
    assert_eq!(urls(&read(added, true).unwrap()), [URL]);
    assert!(version.parse::<u64>().is_ok(), "{version}");
}
