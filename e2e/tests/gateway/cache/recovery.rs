//! Feeds through an upgrade, an outage, and an apiserver that works without being ready.

use serde_json::{Value, json};
use sluice_e2e::process::eventually;
use sluice_e2e::stack::Stack;

use super::cluster::{Cluster, LIMIT};
use super::wire::Encoding::Json;
use super::wire::Watch;

const DRIVERS: &str = "/apis/storage.k8s.io/v1/csidrivers";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

/// The second apiserver then gives a CSIDriver no default for `seLinuxMount`, and the first does.
pub(super) fn emulate_old_release(stack: &mut Stack) {
    let old = &mut stack.apiservers[1];
    old.add_flag("--emulated-version=1.35");
    old.add_flag("--feature-gates=SELinuxMountReadWriteOncePod=false,SELinuxChangePolicy=false");
}

/// Creates a ConfigMap, and watches it from the cache.
async fn watch_new_map(cluster: &Cluster, name: &str) -> Watch {
    let version = cluster
        .write("POST", MAPS, &json!({"metadata": {"name": name}}))
        .await;
    let gateway = &cluster.reader.gateway;
    let version = gateway
        .cached(&format!("{MAPS}?resourceVersion={version}"))
        .await
        .list()
        .version;
    let path =
        format!("{MAPS}?watch=1&fieldSelector=metadata.name%3D{name}&resourceVersion={version}");
    gateway.cached_watch(&path).await
}

async fn assert_sees_change(cluster: &Cluster, watch: &mut Watch, name: &str) {
    let patch = json!({"data": {"changed": "yes"}});
    let written = cluster
        .write("PATCH", &format!("{MAPS}/{name}"), &patch)
        .await;
    assert_eq!(
        watch.next().await.map(|it| it.object.version),
        Some(written)
    );
}

pub(super) async fn upgrade(cluster: &mut Cluster) {
    cluster
        .grant_gateway("storage.k8s.io", "csidrivers", &["list", "watch"])
        .await;
    let both = std::fs::read_to_string(cluster.stack.rules.join("cluster.yaml")).unwrap();
    let only_old = both.replace(&format!("  - url: {}\n", cluster.endpoint(0)), "");
    cluster.set_rules("cluster.yaml", &only_old).await;
    cluster.set_policy("configmaps, csidrivers", "").await;
    let driver = json!({"metadata": {"name": "d"}, "spec": {}}).to_string();
    let created = cluster.stack.apiservers[1]
        .direct
        .once("POST", DRIVERS, driver)
        .await;
    assert_eq!(created.unwrap().status, 201);
    let gateway = cluster.reader.gateway.clone();
    let cached_field = async || {
        let reply = gateway
            .cached(&format!("{DRIVERS}/d?resourceVersion=0"))
            .await;
        serde_json::from_slice::<Value>(&reply.body).unwrap()["spec"]["seLinuxMount"].take()
    };
    assert_eq!(cached_field().await, Value::Null);
    let drivers = gateway
        .cached_watch(&format!("{DRIVERS}?watch=1&resourceVersion=0"))
        .await;
    let mut map = watch_new_map(cluster, "same").await;

    cluster.set_rules("cluster.yaml", &both).await;
    cluster.stack.apiservers[1].kill();
    drivers.assert_expires().await;
    assert_eq!(cached_field().await, json!(false));
    let log = cluster.gateway_log();
    assert!(log.contains("another version"), "{log}");

    // Both releases return ConfigMaps alike, so their clients notice nothing.
    assert_sees_change(cluster, &mut map, "same").await;
    let feed = cluster.await_feed("configmaps", Json, |_| true).await;
    assert_eq!(feed["relists"], 0, "{feed}");
}

/// All apiservers stop, and one returns with a key that cannot read a Secret.
pub(super) async fn outage_and_unready_apiserver(cluster: &mut Cluster) {
    cluster.stack.apiservers[1].kill();
    // No endpoint will be ready, so the feed must find the one that works among many that are down.
    let rules = std::fs::read_to_string(cluster.stack.rules.join("cluster.yaml")).unwrap();
    let line = |url: String| format!("  - url: {url}\n");
    let stopped = line(cluster.endpoint(1));
    let more = (0..5).map(|_| line(format!("https://127.0.0.1:{}", sluice_e2e::ports::free())));
    let many: String = more.chain([stopped.clone()]).collect();
    assert!(rules.contains(&stopped), "{rules}");
    cluster
        .set_rules("cluster.yaml", &rules.replace(&stopped, &many))
        .await;
    cluster.set_policy("configmaps", "staleFor: 10m").await;
    let mut map = watch_new_map(cluster, "unchanged").await;
    // After the feed's version, so that the restarted apiserver cannot resume it.
    let plain = json!({"metadata": {"name": "plain"}});
    cluster.write("POST", SECRETS, &plain).await;
    cluster.stack.apiservers[0].kill();
    cluster
        .await_feed("configmaps", Json, |it| it["state"] == "reconnecting")
        .await;

    // client-go backs off and resumes after exactly this response.
    let gateway = cluster.reader.gateway.clone();
    let watch = gateway
        .await_status(&format!("{SECRETS}?watch=1&resourceVersion=5"), 429)
        .await;
    let status: Value = serde_json::from_slice(&watch.body).unwrap();
    assert_eq!(
        (
            watch.header("retry-after"),
            &status["details"]["retryAfterSeconds"]
        ),
        ("", &Value::Null)
    );
    assert_eq!(gateway.get(SECRETS).await.status, 503);

    let keys = json!([{"name": "k", "secret": "MDEyMzQ1Njc4OWFiY2RlZg=="}]);
    let encryption = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration",
        "resources": [{"resources": ["secrets"], "providers": [{"aesgcm": {"keys": keys}}]}]});
    let file = cluster.stack.dir.join("encryption.json");
    std::fs::write(&file, encryption.to_string()).unwrap();
    let apiserver = &mut cluster.stack.apiservers[0];
    apiserver.add_flag(&format!("--encryption-provider-config={}", file.display()));
    apiserver.start();
    eventually("the apiserver to serve", LIMIT * 2, || async {
        let reply = gateway.get(&format!("{MAPS}/unchanged")).await;
        assert_ne!(reply.status, 403, "{reply:?}");
        (reply.status == 200)
            .then_some(())
            .ok_or(format!("{reply:?}"))
    })
    .await;
    cluster
        .await_feed("configmaps", Json, |it| it["state"] == "ready")
        .await;
    cluster.reconnect().await;
    // The watch has moved to the new contents once they count it.
    cluster
        .await_feed("configmaps", Json, |it| it["watchers"] == 1)
        .await;
    assert_sees_change(cluster, &mut map, "unchanged").await;
    let admin = &cluster.stack.gateway.admin;
    eventually("a probe to reach it", LIMIT, || async {
        let endpoints = admin.once("GET", "/admin/v1/endpoints", "").await.unwrap();
        let text = endpoints.json().to_string();
        text.contains("returned 500").then_some(()).ok_or(text)
    })
    .await;
    for _ in 0..50 {
        assert_eq!(gateway.get("/api/v1/namespaces").await.status, 200);
    }
    let ready = cluster.stack.apiservers[0]
        .direct
        .once("GET", "/readyz", "")
        .await;
    assert_eq!(ready.unwrap().status, 500);
    let log = cluster.gateway_log();
    assert!(
        !log.lines()
            .any(|it| it.contains("may not read it") && it.contains("configmaps")),
        "{log}"
    );
}
