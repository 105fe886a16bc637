//! What an operator does and sees: reloads, the memory limit, verification, status, audit and metrics.

use std::time::Duration;

use serde_json::{Value, json};
use sluice_e2e::metrics::Metrics;
use sluice_e2e::process::eventually;
use sluice_e2e::robust::rng::SeededRng;

use super::authorization::{ALL_PODS, PODS_OF_A};
use super::cluster::{Cluster, LIMIT, RESOURCES, write_policy};
use super::objects::{CRDS, KINDS, NODES, PODS, WIDGETS, define_widgets};
use super::wire::{Encoding, Reply};

const SECRETS: &str = "/api/v1/namespaces/a/secrets";

/// Digests agree while objects change.
pub(super) async fn verification(cluster: &Cluster) {
    let verified = async {
        for kind in KINDS {
            for encoding in kind.encodings {
                let path = kind.select(None, "absent", "").with("resourceVersion=0");
                cluster
                    .reads(kind, *encoding)
                    .user
                    .gateway
                    .cached(&path)
                    .await;
            }
        }
        for kind in KINDS {
            for encoding in kind.encodings {
                let twice = |feed: &Value| feed["verifications"].as_u64() >= Some(2);
                let feed = cluster.await_feed(kind.resource, *encoding, twice).await;
                assert!(feed["mismatches"] == 0 && feed["relists"] == 0, "{feed}");
            }
        }
    };
    let writes = async {
        let mut rng = SeededRng::new(1, 0);
        loop {
            for kind in KINDS {
                kind.change(cluster, 2, &mut rng).await;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        () = verified => {}
        () = writes => {}
    }
}

/// The value of the response's `sluice.io/cache` audit annotation.
pub(super) async fn audited(cluster: &Cluster, reply: &Reply) -> String {
    let id = reply.header("audit-id");
    assert!(!id.is_empty(), "no Audit-ID: {reply:?}");
    eventually("the audit event", LIMIT, || async {
        let log = std::fs::read_to_string(&cluster.stack.audit).unwrap();
        let line = log.lines().find(|line| line.contains(id)).ok_or(id)?;
        let event: Value = serde_json::from_str(line).map_err(|error| error.to_string())?;
        assert_eq!(event["responseStatus"]["code"], reply.status, "{event}");
        let result = event["annotations"]["sluice.io/cache"].as_str();
        Ok(result.unwrap_or_default().to_owned())
    })
    .await
}

/// The sum of the cache's request counters that have all of these labels.
pub(super) async fn requests(cluster: &Cluster, labels: &[(&str, &str)]) -> f64 {
    let metrics = Metrics::fetch(&cluster.stack.gateway.admin).await;
    let labels: Vec<String> = labels
        .iter()
        .map(|(name, value)| format!("{name}=\"{value}\""))
        .collect();
    let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
    metrics.sum("sluice_cache_requests_total{", &labels)
}

pub(super) async fn reporting(cluster: &Cluster) {
    let reads = cluster.reads(&NODES, Encoding::Json);
    let gateway = &cluster.reader.gateway;
    let version = reads.warm().await;
    let nodes = NODES.all().with("resourceVersion=0");
    assert_eq!(audited(cluster, &gateway.cached(&nodes).await).await, "hit");
    let hit = [
        ("cluster", "main"),
        ("resource", "nodes"),
        ("result", "hit"),
    ];
    let hits = requests(cluster, &hit).await;
    let before = cluster.await_feed("nodes", Encoding::Json, |_| true).await;

    let list = gateway.get(&nodes).await;
    assert_eq!(audited(cluster, &list).await, "hit");
    assert_eq!(requests(cluster, &hit).await, hits + 1.0);
    let miss = gateway
        .get(&format!("{}?resourceVersion=0", NODES.path(999)))
        .await;
    let reason = audited(cluster, &miss).await;
    assert!(
        !["", "hit", "stale", "uncached"].contains(&&*reason),
        "{reason:?}"
    );
    assert!(requests(cluster, &[("resource", "nodes"), ("result", &reason)]).await >= 1.0);
    let outside = gateway.get(SECRETS).await;
    assert!(["", "uncached"].contains(&&*audited(cluster, &outside).await));
    assert_eq!(requests(cluster, &[("resource", "secrets")]).await, 0.0);

    let watch = gateway.cached_watch(&format!("{nodes}&watch=1")).await;
    let feed = cluster
        .await_feed("nodes", Encoding::Json, |it| it["watchers"] == 1)
        .await;
    let number = |feed: &Value, name: &str| feed[name].as_u64().expect(name);
    assert_eq!(
        (&feed["cluster"], &feed["version"]),
        (&json!("main"), &json!("v1")),
        "{feed}"
    );
    assert_eq!(
        (&feed["state"], &feed["barrier"]),
        (&json!("ready"), &json!("probe")),
        "{feed}"
    );
    assert_eq!(feed["objects"], list.list().items.len(), "{feed}");
    assert_eq!(number(&feed, "hits"), number(&before, "hits") + 2, "{feed}");
    assert_eq!(
        number(&feed, "misses"),
        number(&before, "misses") + 1,
        "{feed}"
    );
    let bytes = number(&feed, "objectBytes");
    let listed = list.body.len() as u64;
    assert!(
        bytes.abs_diff(listed) < listed / 20,
        "{listed} bytes in a list: {feed}"
    );
    assert!(
        number(&feed, "heldBytes") >= bytes && feed["lagSeconds"].is_number(),
        "{feed}"
    );
    let reported: u64 = feed["resourceVersion"]
        .to_string()
        .trim_matches('"')
        .parse()
        .unwrap();
    assert!(reported >= version, "{feed}");
    drop(watch);
    cluster
        .await_feed("nodes", Encoding::Json, |it| it["watchers"] == 0)
        .await;

    let items: Value = serde_json::from_str(&status_command(cluster, &["-o", "json"])).unwrap();
    let is_nodes = |it: &Value| it["resource"] == "nodes" && it["objects"] == feed["objects"];
    assert!(
        items["items"].as_array().unwrap().iter().any(is_nodes),
        "{items}"
    );
    let table = status_command(cluster, &[]);
    assert!(
        table
            .lines()
            .any(|it| it.contains("nodes") && it.contains("ready")),
        "{table}"
    );
}

fn status_command(cluster: &Cluster, more: &[&str]) -> String {
    let dir = &cluster.stack.dir;
    let config = std::fs::read_to_string(dir.join("sluice.yaml")).unwrap();
    let address = config
        .split_once("admin:\n  address: ")
        .unwrap()
        .1
        .lines()
        .next()
        .unwrap();
    let flags = [
        format!("--server=https://{address}"),
        format!(
            "--certificate-authority={}",
            cluster.stack.front_ca.display()
        ),
        format!(
            "--client-certificate={}",
            dir.join("operator.crt").display()
        ),
        format!("--client-key={}", dir.join("operator.key").display()),
    ];
    let flags = flags.each_ref().map(String::as_str);
    let output = sluice_e2e::sluice::run(&[&["cache", "status"], &flags[..], more].concat());
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

pub(super) async fn deleted_crd(cluster: &Cluster) {
    let gateway = &cluster.reader.gateway;
    let all = WIDGETS.all().with("resourceVersion=0");
    let version = cluster.reads(&WIDGETS, Encoding::Json).warm().await;
    let path = WIDGETS
        .all()
        .with(&format!("watch=1&resourceVersion={version}"));
    let mut watch = gateway.cached_watch(&path).await;
    let objects = gateway.cached(&all).await.list().items.len();
    cluster
        .delete(&format!("{CRDS}/{}", WIDGETS.resource))
        .await;
    let events = watch.rest().await;
    assert_eq!(
        events.iter().filter(|it| it.kind == "DELETED").count(),
        objects,
        "{events:?}"
    );
    assert!(!gateway.await_status(&all, 404).await.is_cached());
    cluster
        .reader
        .direct
        .await_status(&format!("{CRDS}/{}", WIDGETS.resource), 404)
        .await;

    define_widgets(cluster).await;
    let created = WIDGETS.create(cluster, 0, json!({})).await;
    let items = gateway.cached(&WIDGETS.all().with("")).await.list().items;
    assert_eq!(format!("{items:?}"), format!("[a/o-0@{created}]"));
}

pub(super) async fn reload(cluster: &Cluster) {
    let gateway = &cluster.reader.gateway;
    let secrets = format!("{SECRETS}?resourceVersion=0");
    let version = cluster.reads(&PODS, Encoding::Json).warm().await;
    let path = PODS
        .all()
        .with(&format!("watch=1&resourceVersion={version}"));
    let mut kept = gateway.cached_watch(&path).await;

    // The file alone is enough, and feeds that stay in the policy keep their watches.
    write_policy(
        &cluster.stack,
        &format!("{RESOURCES}, secrets, events"),
        "verifyEvery: 1s",
    );
    gateway.cached(&secrets).await;
    assert!(
        gateway.get(PODS_OF_A).await.is_cached(),
        "the reload emptied the cache"
    );
    let changed = PODS.create(cluster, 400, json!({})).await;
    assert_eq!(kept.next().await.map(|it| it.object.version), Some(changed));
    let events = gateway.get("/api/v1/events?resourceVersion=0").await;
    assert!(events.status == 200 && !events.is_cached(), "{events:?}");

    write_policy(&cluster.stack, RESOURCES, "memoryLimit: lots");
    let rejected = cluster
        .stack
        .gateway
        .admin
        .once("POST", "/admin/v1/reload", "")
        .await
        .unwrap();
    assert_eq!(rejected.status, 422, "{rejected:?}");
    assert!(gateway.get(&secrets).await.is_cached());

    // A watch of a resource that leaves the policy must end, and then its feed stops.
    let mut dropped = gateway.cached_watch(&format!("{secrets}&watch=1")).await;
    cluster.set_policy(RESOURCES, "").await;
    let reply = gateway.get(&secrets).await;
    assert!(reply.status == 200 && !reply.is_cached(), "{reply:?}");
    assert!(dropped.rest().await.is_empty());
    let feeds = cluster.feeds().await;
    let is_dropped = |it: &Value| it["resource"] == "secrets" || it["resource"] == "events";
    assert!(!feeds.iter().any(is_dropped), "{feeds:?}");
}

/// A resource that outgrows the limit is forwarded, and the others stay cached.
pub(super) async fn memory_limit(cluster: &Cluster) {
    let gateway = &cluster.reader.gateway;
    let maps = "/api/v1/namespaces/a/configmaps";
    let any = format!("{maps}?resourceVersion=0");
    cluster
        .set_policy("pods, configmaps", "memoryLimit: 4MiB")
        .await;
    gateway.cached(ALL_PODS).await;
    gateway.cached(&any).await;
    for n in 0..6 {
        let map =
            json!({"metadata": {"name": format!("large-{n}")}, "data": {"x": "x".repeat(900_000)}});
        cluster.write("POST", maps, &map).await;
    }
    // The feed may first give way to the protobuf one. A read then starts it again.
    eventually("the ConfigMaps to be too large", LIMIT, || async {
        let reply = gateway.get(&format!("{any}&labelSelector=absent")).await;
        let result = audited(cluster, &reply).await;
        (result == "too_large").then_some(()).ok_or(result)
    })
    .await;
    let reply = gateway.get(maps).await;
    assert!(
        !reply.is_cached() && !gateway.get(&any).await.is_cached(),
        "{reply:?}"
    );
    assert_eq!(reply.list().items.len(), 6);
    gateway.cached(ALL_PODS).await;
    let feeds = cluster.feeds().await;
    let held: u64 = feeds
        .iter()
        .map(|it| it["heldBytes"].as_u64().unwrap())
        .sum();
    assert!(held <= 4 << 20, "{feeds:?}");
    let log = std::fs::read_to_string(cluster.stack.dir.join("sluice.log")).unwrap();
    let says_so = |line: &str| line.contains("configmaps") && line.contains("memoryLimit");
    assert!(
        log.lines().any(says_so),
        "the log does not name the resource and the key:\n{log}"
    );

    cluster
        .set_policy("pods, configmaps", "memoryLimit: 64MiB")
        .await;
    assert_eq!(gateway.cached(&any).await.list().items.len(), 6);
}

/// A feed with a watcher grows, and one that a single read has started gives way.
pub(super) async fn eviction(cluster: &Cluster) {
    let gateway = &cluster.reader.gateway;
    let maps = "/api/v1/namespaces/a/configmaps";
    // This stops their protobuf feed.
    cluster.set_policy("secrets", "").await;
    // The ConfigMaps take 6 MB, and 9 MB in the end. Objects may take 10.3 MB.
    cluster
        .set_policy("configmaps, secrets", "memoryLimit: 16MiB")
        .await;
    let large =
        |name: String| json!({"metadata": {"name": name}, "data": {"x": "x".repeat(900_000)}});
    for n in 0..3 {
        cluster
            .write("POST", SECRETS, &large(format!("large-{n}")))
            .await;
    }
    let version = gateway
        .cached(&format!("{maps}?labelSelector=absent"))
        .await
        .list()
        .version;
    let mut watch = gateway
        .cached_watch(&format!("{maps}?watch=1&resourceVersion={version}"))
        .await;
    gateway
        .cached(&format!("{SECRETS}/large-0?resourceVersion=0"))
        .await;
    for n in 6..9 {
        let written = cluster
            .write("POST", maps, &large(format!("large-{n}")))
            .await;
        assert_eq!(
            watch.next().await.map(|it| it.object.version),
            Some(written)
        );
    }
    eventually("the Secrets to be dropped", LIMIT, || async {
        let feeds = cluster.feeds().await;
        let is_dropped = feeds.iter().all(|it| it["resource"] != "secrets");
        is_dropped.then_some(()).ok_or(json!(feeds).to_string())
    })
    .await;
    cluster
        .await_feed("configmaps", Encoding::Json, |it| it["watchers"] == 1)
        .await;
}
