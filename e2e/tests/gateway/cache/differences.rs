//! The pods of a workload, which the cache stores as differences from one another.

use serde_json::{Value, json};

use super::cluster::Cluster;
use super::objects::PODS;
use super::wire::Encoding::{Json, Protobuf};
use super::wire::{Event, assert_same_events};

const COLLECTION: &str = "/api/v1/namespaces/b/pods";
const SELECTOR: &str = "labelSelector=app%3Dweb";
const REPLICAS: usize = 20;

pub(super) async fn workload(cluster: &Cluster) {
    let selection = format!("{COLLECTION}?{SELECTOR}");
    let mut before = Vec::new();
    for encoding in [Json, Protobuf] {
        let gateway = cluster.reads(&PODS, encoding).user.gateway;
        let empty = gateway
            .cached(&format!("{selection}&resourceVersion=0"))
            .await;
        let feed = cluster.await_feed("pods", encoding, |_| true).await;
        before.push((encoding, empty.list().version, feed));
    }
    let version = start_pods(cluster).await;
    let exact = format!("{selection}&resourceVersion={version}&resourceVersionMatch=Exact");
    for (encoding, start, before) in before {
        let whole = cluster.reads(&PODS, encoding).user;
        let watch = format!("{selection}&watch=1&resourceVersion={start}");
        let is_last = |event: &Event| event.object.version >= version;
        let cached = whole
            .gateway
            .cached_watch(&watch)
            .await
            .until(is_last)
            .await;
        let direct = whole.direct.watch(&watch).await.until(is_last).await;
        assert_same_events(&watch, &cached, &direct);

        let compressed = whole.with("accept-encoding", "gzip");
        let metadata = cluster.metadata_reads(&PODS, encoding, "List").user;
        for user in [whole, compressed, metadata] {
            let cached = user.gateway.cached(&exact).await;
            cached.assert_equals(&user.direct.get(&exact).await);
        }
        let after = cluster.await_feed("pods", encoding, |_| true).await;
        let growth = |field: &str| after[field].as_u64().unwrap() - before[field].as_u64().unwrap();
        assert!(
            growth("heldBytes") < growth("objectBytes") / 3,
            "{before} {after}"
        );
    }
    cluster.delete(&selection).await;
}

/// Creates the pods, gives them their statuses, and deletes the first. Returns the last version.
async fn start_pods(cluster: &Cluster) -> u64 {
    let variable =
        |n| json!({"name": format!("SETTING_{n}"), "value": format!("value-{}", n * 7919)});
    let env: Vec<Value> = (0..80).map(variable).collect();
    let spec = json!({"containers": [{"name": "main", "image": "image", "env": env}]});
    for n in 0..REPLICAS {
        let metadata = json!({"name": format!("web-{n}"), "labels": {"app": "web"}});
        let pod = json!({"metadata": metadata, "spec": spec});
        cluster.write("POST", COLLECTION, &pod).await;
    }
    for n in 0..REPLICAS {
        let patch = json!({"status": {"phase": "Running", "podIP": format!("10.0.0.{}", n + 1)}});
        let path = format!("{COLLECTION}/web-{n}/status");
        cluster.write("PATCH", &path, &patch).await;
    }
    cluster.delete(&format!("{COLLECTION}/web-0")).await;
    let patch = json!({"metadata": {"labels": {"last": "true"}}});
    let path = format!("{COLLECTION}/web-1");
    cluster.write("PATCH", &path, &patch).await
}
