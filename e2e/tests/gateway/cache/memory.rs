//! A full cache keeps the feeds with the most use per byte. Needs the large ConfigMaps and Secrets
//! of the earlier memory checks: 8 MB and 2.7 MB, of which 10.3 MB fit.

use serde_json::{Value, json};

use super::cluster::{Cluster, RESOURCES};
use super::operations::audited;
use super::wire::Encoding::Json;

const MAPS: &str = "/api/v1/namespaces/a/configmaps";
const SECRETS: &str = "/api/v1/namespaces/a/secrets";
const NOTHING: &str = "resourceVersion=0&labelSelector=absent";

pub(super) async fn gets_load_no_copy(cluster: &Cluster) {
    // This stops the feeds of both, and forgets their use.
    cluster.set_policy("pods", "").await;
    cluster
        .set_policy("configmaps, secrets", "memoryLimit: 16MiB")
        .await;
    for path in [
        format!("{SECRETS}/large-0"),
        format!("{SECRETS}?fieldSelector=metadata.name%3Dlarge-0"),
    ] {
        let reply = cluster.reader.gateway.get(&path).await;
        assert_eq!(
            (reply.status, &*audited(cluster, &reply).await),
            (200, "narrow")
        );
    }
    assert_eq!(cluster.feeds().await, [] as [Value; 0]);
}

pub(super) async fn use_per_byte(cluster: &Cluster) {
    let gateway = &cluster.reader.gateway;
    let maps = format!("{MAPS}?{NOTHING}");
    let is_ready = |it: &Value| it["state"] == "ready";
    gateway.cached(&maps).await;
    let mut displaced = gateway.cached_watch(&format!("{maps}&watch=1")).await;

    // The smaller resource is the one that crosses the limit.
    let _watches = gateway
        .watch_together(&format!("{SECRETS}?{NOTHING}&watch=1"), 10)
        .await;
    cluster.await_feed("secrets", Json, is_ready).await;
    assert!(displaced.rest().await.is_empty());
    assert!(!gateway.get(&maps).await.is_cached());
    cluster
        .await_feed("configmaps", Json, |it| it["state"] == "tooLarge")
        .await;
    let log = cluster.gateway_log();
    let names_largest = |line: &str| {
        line.contains("make room for secrets") && line.contains("largest feed is configmaps (json")
    };
    assert!(log.lines().any(names_largest), "{log}");

    let config = cluster.stack.dir.join("sluice.yaml");
    let output =
        sluice_e2e::sluice::run(&["check", "--live", "--config", config.to_str().unwrap()]);
    let report = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(
        report.contains("the largest is configmaps, with 7."),
        "{report}"
    );

    // It returns by itself when there is room.
    for n in 0..3 {
        cluster.delete(&format!("{SECRETS}/large-{n}")).await;
    }
    gateway.cached(&maps).await;
    cluster.await_feed("secrets", Json, is_ready).await;
    cluster.set_policy(RESOURCES, "").await;
}

/// A resource that cannot fit displaces nothing, however much it is used.
pub(super) async fn oversized_resource_evicts_nothing(cluster: &Cluster) {
    cluster.set_policy("pods", "").await;
    // More than one page, so that the first alone would fit in place of the ConfigMaps.
    for n in 0..400 {
        let data = json!({"x": "x".repeat(24_000)});
        let secret = json!({"metadata": {"name": format!("many-{n}")}, "stringData": data});
        cluster.write("POST", SECRETS, &secret).await;
    }
    cluster
        .set_policy("configmaps, secrets", "memoryLimit: 16MiB")
        .await;
    let gateway = &cluster.reader.gateway;
    let _kept = gateway
        .cached_watch(&format!("{MAPS}?{NOTHING}&watch=1"))
        .await;
    let _watches = gateway
        .watch_together(&format!("{SECRETS}?{NOTHING}&watch=1"), 30)
        .await;
    cluster
        .await_feed("secrets", Json, |it| it["state"] == "tooLarge")
        .await;
    let feeds = cluster.feeds().await;
    let is_kept = |it: &Value| it["resource"] == "configmaps" && it["watchers"] == 1;
    assert!(feeds.iter().any(is_kept), "{feeds:?}");
    cluster.set_policy(RESOURCES, "").await;
    cluster.write("DELETE", SECRETS, &json!({})).await;
}
