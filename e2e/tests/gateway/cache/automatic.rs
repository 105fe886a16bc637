//! Resources that the policy does not name, one of them installed after the gateway has started.

use futures_util::future::join_all;
use serde_json::{Value, json};
use sluice_e2e::process::eventually;

use super::cluster::{Cluster, LIMIT, RESOURCES};
use super::objects::CRDS;
use super::wire::Encoding::Json;
use super::wire::{Watch, assert_same_events};

const NAME: &str = "routes.later.example.com";
const ROUTES: &str = "/apis/later.example.com/v2/routes";
const AGENTS: usize = 12;

async fn define_routes(cluster: &Cluster) {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let version =
        |name| json!({"name": name, "served": true, "storage": name == "v1", "schema": schema});
    let definition = json!({
        "metadata": {"name": NAME},
        "spec": {
            "group": "later.example.com",
            "scope": "Cluster",
            "names": {"plural": "routes", "kind": "Route"},
            "versions": [version("v1"), version("v2")],
        },
    });
    cluster.write("POST", CRDS, &definition).await;
    let any = format!("{ROUTES}?resourceVersion=0");
    cluster.reader.direct.await_status(&any, 200).await;
}

async fn create_route(cluster: &Cluster, name: &str) -> u64 {
    let route =
        json!({"apiVersion": "later.example.com/v2", "kind": "Route", "metadata": {"name": name}});
    cluster.write("POST", ROUTES, &route).await
}

pub(super) async fn feeds_follow_demand(cluster: &Cluster) {
    cluster.grant_gateway("*", "*", &["list", "watch"]).await;
    cluster
        .set_policy("", "automatic: true, exclude: [secrets]")
        .await;
    define_routes(cluster).await;
    let seen = create_route(cluster, "first").await;
    let exact = format!("{ROUTES}?resourceVersion={seen}&resourceVersionMatch=Exact");
    cluster.reader.assert_forwarded(&exact).await;
    let gateway = cluster.reader.gateway.on_one_connection().await;
    let open = async |path: &str| join_all((0..AGENTS).map(|_| gateway.watch(path))).await;
    let _secrets = open("/api/v1/secrets?watch=1&resourceVersion=0&labelSelector=absent").await;
    assert_eq!(json!(cluster.feeds().await), json!([]));

    let path = format!("{ROUTES}?watch=1&resourceVersion={seen}");
    let mut watches = open(&path).await;
    let mut direct = cluster.reader.direct.watch(&path).await;
    let has_all = |feed: &Value| feed["watchers"] == AGENTS;
    let feed = cluster.await_feed(NAME, Json, has_all).await;
    assert!(
        feed["reason"] == "demand" && feed["version"] == "v2",
        "{feed}"
    );
    let written = create_route(cluster, "second").await;
    let exact = format!("{ROUTES}?resourceVersion={written}&resourceVersionMatch=Exact");
    let listed = gateway.cached(&exact).await;
    listed.assert_equals(&cluster.reader.direct.get(&exact).await);

    cluster.delete(&format!("{CRDS}/{NAME}")).await;
    let expected = direct.rest().await;
    for events in join_all(watches.iter_mut().map(Watch::rest)).await {
        assert_same_events(&path, &events, &expected);
    }
    eventually("the feed to stop", LIMIT, || async {
        let feeds = cluster.feeds().await;
        feeds
            .is_empty()
            .then_some(())
            .ok_or(json!(feeds).to_string())
    })
    .await;
    cluster.set_policy(RESOURCES, "").await;
}
