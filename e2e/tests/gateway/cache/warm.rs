//! The gateway is killed, and its watches resume from before the new process's lists.

use serde_json::json;
use sluice_e2e::process::eventually;
use sluice_e2e::robust::rng::SeededRng;
use sluice_e2e::stack::Stack;

use super::cluster::{Cluster, LIMIT};
use super::objects::PODS;
use super::wire::Encoding::{Json, Protobuf};
use super::wire::{Event, assert_same_events};

async fn restart(cluster: &mut Cluster) {
    cluster.stack.kill_and_restart_gateway();
    cluster.stack.gateway.ready().await;
    cluster.reconnect().await;
}

pub(super) fn set_state_dir(stack: &mut Stack) {
    let file = stack.dir.join("sluice.yaml");
    let config = std::fs::read_to_string(&file).unwrap();
    std::fs::write(file, config + "stateDir: state\n").unwrap();
}

/// Returns when both feeds of pods are saved.
async fn save_feeds(cluster: &Cluster) {
    let dir = &cluster.stack.dir;
    for encoding in [Json, Protobuf] {
        cluster.reads(&PODS, encoding).warm().await;
    }
    eventually("the feeds to be saved", LIMIT, || async {
        let saved = std::fs::read_to_string(dir.join("state/cache-feeds.json")).unwrap_or_default();
        (saved.matches("pods").count() == 2)
            .then_some(())
            .ok_or(saved)
    })
    .await;
}

pub(super) async fn resumed_watches(cluster: &mut Cluster, seed: u64) {
    save_feeds(cluster).await;
    let seen = cluster
        .reader
        .direct
        .get("/api/v1/pods")
        .await
        .list()
        .version;
    let mut rng = SeededRng::new(seed, 8);
    for round in 0..30 {
        PODS.change(cluster, 1 + round % 6, &mut rng).await;
    }
    // Only a later revision shows that the replayed events are complete.
    let other = json!({"metadata": {"name": "later"}});
    cluster.write("POST", "/api/v1/namespaces", &other).await;
    restart(cluster).await;
    // A single gateway is ready before that.
    eventually("the saved feeds to load without a read", LIMIT, || async {
        let feeds = cluster.feeds().await;
        let loaded = feeds
            .iter()
            .filter(|feed| feed["resource"] == "pods" && feed["state"] == "ready");
        (loaded.count() == 2)
            .then_some(())
            .ok_or(format!("{feeds:?}"))
    })
    .await;

    let mut resumed = Vec::new();
    for encoding in [Json, Protobuf] {
        let user = cluster.reads(&PODS, encoding).user;
        for selection in [
            PODS.select(Some("a"), "", "metadata.name=o-0"),
            PODS.select(None, "color=red", ""),
            PODS.select(None, "", "spec.nodeName=node-0"),
            PODS.select(None, "", ""),
        ] {
            let path = selection.with(&format!("watch=1&resourceVersion={seen}"));
            let first = user.gateway.watch(&path).await;
            let cached = user.gateway.cached_watch(&path).await;
            resumed.push((user.direct.watch(&path).await, [first, cached]));
        }
    }
    let patch = json!({"metadata": {"annotations": {"resumed": "true"}}});
    let last = cluster.write("PATCH", &PODS.path(0), &patch).await;
    let is_last = |event: &Event| event.object.version == last;
    for (mut direct, watches) in resumed {
        let expected = direct.until(is_last).await;
        for mut watch in watches {
            assert_same_events(&direct.path, &watch.until(is_last).await, &expected);
        }
    }
}
