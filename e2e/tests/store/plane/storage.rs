//! What an apiserver needs from its store besides objects: leases for events, compaction, and
//! feature detection by version.

use std::time::{Duration, Instant};

use base64::Engine as _;
use serde_json::{Value, json};
use sluice_e2e::plane::ControlPlane;
use sluice_e2e::process::eventually;
use sluice_e2e::workload::make;

use super::{COMPACTION, EVENT_TTL, LIMIT};

const CONFIGMAPS: &str = "/api/v1/namespaces/default/configmaps";
/// A generous margin: the store checks for expired leases about once a second.
const EXPIRY_MAX: Duration = Duration::from_secs(30);

/// Creates an object whose revision will be compacted later, and returns its resourceVersion.
pub(crate) async fn write_old_revision(plane: &ControlPlane) -> String {
    let direct = &plane.apiservers[0].direct;
    let object = json!({"metadata": {"name": "old"}, "data": {"a": "first"}});
    let created = make(direct, CONFIGMAPS, &object).await;
    let old = created["metadata"]["resourceVersion"].as_str().unwrap();
    // Before the compaction, this exact revision is readable.
    assert_eq!(list_at(plane, old).await.0, 200);
    old.to_owned()
}

/// Lists at exactly `version`, through the second apiserver.
async fn list_at(plane: &ControlPlane, version: &str) -> (u16, Value) {
    let path = format!("{CONFIGMAPS}?resourceVersion={version}&resourceVersionMatch=Exact");
    let response = plane.apiservers[1].direct.once("GET", &path, "").await;
    let response = response.unwrap();
    (response.status.as_u16(), response.json())
}

/// A key as etcdctl prints it, if it exists.
fn key(plane: &ControlPlane, name: &str) -> Option<Value> {
    let output = plane.etcdctl(&["get", name, "-w=json"]);
    let all: Value = serde_json::from_str(&output).unwrap();
    all["kvs"].get(0).cloned()
}

pub(crate) async fn events_expire_with_their_lease(plane: &ControlPlane) {
    let direct = &plane.apiservers[0].direct;
    let event = json!({"metadata": {"name": "seen"}, "reason": "Tested", "type": "Normal",
        "involvedObject": {"kind": "ConfigMap", "namespace": "default", "name": "old"}});
    let path = "/api/v1/namespaces/default/events";
    let (started, stored) = eventually("the event to be stored", LIMIT, || async {
        // Start the clock first, because the lease is granted before the response.
        let started = Instant::now();
        make(direct, path, &event).await;
        let Some(stored) = key(plane, "/registry/events/default/seen") else {
            assert!(started.elapsed() >= EVENT_TTL, "the event is not stored");
            return Err("it expired before etcdctl read it".to_owned());
        };
        Ok((started, stored))
    })
    .await;
    let lease = stored["lease"].as_i64().unwrap_or_default();
    assert_ne!(lease, 0, "{stored}");
    let path = format!("{path}/seen");
    eventually("the event to be gone", EVENT_TTL + EXPIRY_MAX, || async {
        let response = direct.once("GET", &path, "").await;
        let status = response.map_err(|e| e.to_string())?.status;
        (status == 404).then_some(()).ok_or(status.to_string())
    })
    .await;
    let lived = started.elapsed();
    println!("an event of {EVENT_TTL:?} was gone after {lived:?}");
    assert!(lived >= EVENT_TTL, "gone after {lived:?}");
    assert_eq!(key(plane, "/registry/events/default/seen"), None);
    let output = plane.etcdctl(&["lease", "timetolive", &format!("{lease:x}")]);
    assert!(output.contains("already expired"), "{output}");
}

/// The apiservers take turns to compact. Lists below the compact revision then get 410 Expired.
pub(crate) async fn old_revisions_are_compacted(plane: &ControlPlane, old: &str) {
    let old: f64 = old.parse().unwrap();
    let compact_revision = || plane.store_metric("etcd_debugging_mvcc_compact_revision");
    eventually("the old version to be compacted", LIMIT, || async {
        let now = compact_revision().await;
        (now > old).then_some(()).ok_or(format!("compacted: {now}"))
    })
    .await;
    let claim = || {
        let record = key(plane, "compact_rev_key").expect("the record of compactions");
        let text = record["value"].as_str().unwrap().to_owned();
        let text = base64::engine::general_purpose::STANDARD.decode(text);
        let at: u64 = String::from_utf8(text.unwrap()).unwrap().parse().unwrap();
        (record["version"].as_u64().unwrap(), at)
    };
    let first = claim();
    eventually("the next compaction", LIMIT, || async {
        let now = claim();
        (now.0 > first.0 && now.1 > first.1)
            .then_some(())
            .ok_or(format!("{now:?} after {first:?}"))
    })
    .await;
    let (claims, at) = claim();
    println!("{claims} claims with {COMPACTION:?} between, compacted up to {at}");
    eventually("the compaction that was claimed", LIMIT, || async {
        let now = compact_revision().await;
        (now >= at as f64).then_some(()).ok_or(format!("{now}"))
    })
    .await;
    // An apiserver drops its cached snapshots only when it learns of the compaction, every 15 s.
    for version in [format!("{old}"), (at - 1).to_string()] {
        eventually("an old version to be refused", LIMIT, || async {
            let (status, output) = list_at(plane, &version).await;
            let refused = status == 410 && output["reason"] == "Expired";
            refused.then_some(()).ok_or(format!("{version}: {status}"))
        })
        .await;
    }
}

/// The first minor version whose apiserver uses RangeStream, if the store supports it.
const STREAMS_SINCE: u32 = 37;

/// The store serves RangeStream calls exactly if the apiserver's version uses them.
pub(crate) async fn range_stream_is_used_by_version(plane: &ControlPlane) {
    let direct = &plane.apiservers[0].direct;
    let version = direct.once("GET", "/version", "").await.unwrap().json();
    let minor: u32 = version["minor"].as_str().unwrap().parse().unwrap();
    let streams = plane.store_metric("sluice_etcd_range_streams_total").await;
    println!("{}: {streams} lists by a stream", version["gitVersion"]);
    assert_eq!(streams > 0.0, minor >= STREAMS_SINCE, "{streams} streams");
}

/// No apiserver logged a missing store feature or an inconsistency, and nothing panicked.
pub(crate) fn logs_are_clean(plane: &ControlPlane) {
    let mut problems = Vec::new();
    for apiserver in &plane.apiservers {
        let log = std::fs::read_to_string(apiserver.log()).unwrap();
        // Every apiserver logs this at startup, so an empty log cannot pass.
        assert!(log.contains("Serving securely"), "{log}");
        let bad = ["not supported", "panic", "data inconsistency", "DATA RACE"];
        let lines = log
            .lines()
            .filter(|line| bad.iter().any(|b| line.contains(b)));
        problems.extend(lines.map(str::to_owned));
    }
    let store = std::fs::read_to_string(plane.dir.join("store.log")).unwrap();
    // A client that disconnects before its handshake must not be logged as refused.
    let bad = ["panic", "refused an etcd client"];
    let lines = store
        .lines()
        .filter(|line| bad.iter().any(|b| line.contains(b)));
    problems.extend(lines.map(str::to_owned));
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}
