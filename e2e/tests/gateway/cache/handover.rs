//! Watches that begin at an apiserver and continue from the cache, or outlast its restart.

use std::cell::Cell;
use std::process::Command;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use sluice_e2e::metrics::Metrics;
use sluice_e2e::parts::Parts;
use sluice_e2e::process::eventually;
use sluice_e2e::robust::rng::SeededRng;

use super::cluster::{Cluster, LIMIT, RESOURCES, Reads};
use super::objects::PODS;
use super::quiet::{STREAMING, assert_initial_events};
use super::wire::{Encoding, Event, assert_same_events};

const SECRETS: &str = "/api/v1/namespaces/b/secrets";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// Marks the last write.
const LAST: &str = "handed-over";

fn is_last(event: &Event) -> bool {
    event.object.has_annotation(LAST)
}

fn last_patch() -> Value {
    json!({"metadata": {"annotations": {LAST: "true"}}})
}

async fn handovers(cluster: &Cluster, resource: &str, encoding: Encoding) -> u64 {
    let feed = cluster.await_feed(resource, encoding, |it| it["state"] == "ready");
    feed.await["handovers"].as_u64().unwrap()
}

/// The watches of pods that the apiserver has open.
async fn upstream_watches(cluster: &Cluster) -> u64 {
    let metrics = Metrics::fetch(&cluster.stack.apiservers[0].direct).await;
    metrics.sum("apiserver_longrunning_requests{", &[r#"resource="pods""#])
}

/// Streaming lists by name and by node begin while their pod changes, so that the feed is ahead of
/// some end bookmarks and behind others.
pub(super) async fn streaming_lists(cluster: &Cluster, seed: u64) {
    const ROUNDS: u64 = 8;
    let mut all = Vec::new();
    let mut before = Vec::new();
    for encoding in [Encoding::Json, Encoding::Protobuf] {
        all.push(cluster.reads(&PODS, encoding));
        all.last().unwrap().warm().await;
        all.push(cluster.metadata_reads(&PODS, encoding, ""));
        before.push((encoding, handovers(cluster, "pods", encoding).await));
    }
    let is_open = Cell::new(false);
    let open = async |reads: &Reads| {
        let mut opened = Vec::new();
        for round in 0..ROUNDS {
            let fields = ["metadata.name=o-0", "spec.nodeName=node-0"][usize::from(round % 2 == 0)];
            let selection = PODS.select(Some("a"), "color=red", fields);
            let mut watch = reads.user.gateway.watch(&selection.with(STREAMING)).await;
            assert!(!watch.is_cached(), "{}", watch.path);
            let lists = cluster.reads(&PODS, Encoding::Json);
            let version = assert_initial_events(&lists, &selection, &mut watch).await;
            opened.push((selection, version, watch));
        }
        opened
    };
    let readers = async {
        let opened = join_all(all.iter().map(open)).await;
        is_open.set(true);
        opened
    };
    let writer = async {
        let mut rng = SeededRng::new(seed, 7);
        while !is_open.get() {
            PODS.change(cluster, 0, &mut rng).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let (opened, ()) = tokio::join!(readers, writer);
    for (encoding, before) in before {
        let after = handovers(cluster, "pods", encoding).await;
        assert_eq!(after - before, 2 * ROUNDS, "{encoding:?}");
    }
    // The apiserver's own informers and the feeds remain.
    eventually("the upstream watches to close", LIMIT, || async {
        let count = upstream_watches(cluster).await;
        (1..ROUNDS)
            .contains(&count)
            .then_some(())
            .ok_or(count.to_string())
    })
    .await;

    cluster.delete(&PODS.path(0)).await;
    PODS.create(cluster, 0, json!({LAST: "true"})).await;
    for (reads, opened) in all.iter().zip(opened) {
        for (selection, version, mut watch) in opened {
            let path = selection.with(&format!("watch=1&resourceVersion={version}"));
            let expected = reads.user.direct.watch(&path).await.until(is_last).await;
            assert_same_events(&path, &watch.until(is_last).await, &expected);
        }
    }

    let short = PODS.select(None, "", "spec.nodeName=absent");
    let short = short.with(&format!("{STREAMING}&timeoutSeconds=3"));
    let events = cluster.reader.gateway.watch(&short).await.rest().await;
    assert!(events[0].ends_initial_events(), "{events:?}");
    assert!(
        events.is_sorted_by_key(|it| it.object.version),
        "{events:?}"
    );
}

/// Many watches of a node that need no review share one proof, and never reach the apiserver.
pub(super) async fn burst(cluster: &Cluster) {
    let reads = &cluster.reads(&PODS, Encoding::Protobuf);
    let selection = &PODS.select(None, "", "spec.nodeName=node-1");
    let gateway = &reads.user.gateway;
    let path = &selection.with(STREAMING);
    eventually("a burst to be served from the cache", LIMIT, || async {
        let reviewed = selection.with("watch=1&resourceVersion=0");
        gateway.cached_watch(&reviewed).await;
        let other = json!({"metadata": {"generateName": "burst-"}});
        let written = cluster.write("POST", MAPS, &other).await;
        let watches = gateway.watch_together(path, 24).await;
        let cached = watches.iter().filter(|it| it.is_cached()).count();
        for mut watch in watches {
            assert!(assert_initial_events(reads, selection, &mut watch).await >= written);
        }
        (cached >= 8).then_some(()).ok_or(format!("{cached} of 24"))
    })
    .await;
}

/// As after a restart of the gateway, a watch resumes from before the feed's history.
pub(super) async fn older_than_the_feed(cluster: &Cluster) {
    let create = async |name: &str| {
        let secret = json!({"metadata": {"name": name}});
        cluster.write("POST", SECRETS, &secret).await
    };
    let version = create("seen").await;
    create("early").await;
    cluster.delete(&format!("{SECRETS}/seen")).await;
    cluster
        .set_policy(&format!("{RESOURCES}, secrets"), "")
        .await;
    for encoding in [Encoding::Json, Encoding::Protobuf] {
        // Only a later revision shows that the replayed events are complete.
        let other = json!({"metadata": {"generateName": "other-"}});
        cluster.write("POST", MAPS, &other).await;
        let user = cluster.reader.with("accept", encoding.accept());
        let path = format!("{SECRETS}?watch=1&resourceVersion={version}");
        let mut cold = user.gateway.watch(&path).await;
        assert!(!cold.is_cached());
        // It allows no bookmarks, and gets no further event yet.
        let is_taken = |feed: &Value| feed["handovers"] == 1;
        cluster.await_feed("secrets", encoding, is_taken).await;
        let mut warm = user.gateway.watch(&path).await;

        let name = format!("{encoding:?}").to_lowercase();
        create(&name).await;
        let marked = cluster
            .write("PATCH", &format!("{SECRETS}/{name}"), &last_patch())
            .await;
        let is_marked = |it: &Event| it.object.version == marked;
        let expected = user.direct.watch(&path).await.until(is_marked).await;
        for watch in [&mut cold, &mut warm] {
            assert_same_events(&path, &watch.until(is_marked).await, &expected);
        }
        let has_both = |feed: &Value| feed["watchers"] == 2;
        cluster.await_feed("secrets", encoding, has_both).await;
    }
    cluster.set_policy(RESOURCES, "").await;
}

/// The only apiserver restarts, and an object is deleted meanwhile.
pub(super) async fn restart(cluster: &mut Cluster) {
    cluster.set_policy(RESOURCES, "").await;
    let mut version = 0;
    for name in ["unchanged", "vanishing"] {
        let map = json!({"metadata": {"name": name}});
        version = cluster.write("POST", MAPS, &map).await;
    }
    let gateway = cluster.reader.gateway.clone();
    gateway.cached(&format!("{MAPS}?resourceVersion=0")).await;
    let current = format!("{MAPS}?resourceVersion={version}");
    let version = gateway.cached(&current).await.list().version;
    let all = format!("{MAPS}?watch=1&resourceVersion={version}");
    let named = |name: &str| format!("{all}&fieldSelector=metadata.name%3D{name}");
    let mut unchanged = gateway.cached_watch(&named("unchanged")).await;
    let expiring = [all.clone(), named("vanishing"), named("absent")];
    let open = join_all(expiring.iter().map(|it| gateway.cached_watch(it))).await;

    cluster.stack.apiservers[0].kill();
    let mut etcdctl = Command::new(Parts::require(&["etcdctl"]).path("etcdctl"));
    etcdctl.args(["--endpoints", cluster.etcd_url(), "del"]);
    let deleted = etcdctl
        .arg("/registry/configmaps/default/vanishing")
        .output();
    assert_eq!(deleted.unwrap().stdout, b"1\n");
    cluster.stack.apiservers[0].start();
    cluster.stack.apiservers[0].ready().await;
    cluster.reconnect().await;

    for (watch, path) in open.into_iter().zip(&expiring) {
        watch.assert_expires().await;
        gateway.cached_watch(path).await.assert_expires().await;
    }
    let mut resumed = gateway.cached_watch(&named("unchanged")).await;
    let path = format!("{MAPS}/unchanged");
    let patched = cluster.write("PATCH", &path, &last_patch()).await;
    for watch in [&mut unchanged, &mut resumed] {
        let events = format!("{:?}", watch.until(is_last).await);
        assert_eq!(events, format!("[MODIFIED default/unchanged@{patched}]"));
    }
    // The object is no longer as the client knew it before the gap.
    let late = gateway.cached_watch(&named("unchanged")).await;
    late.assert_expires().await;
}
