//! Consistent reads see every write acknowledged before them, though all writes bypass the gateway.

use futures_util::future::join_all;
use serde_json::json;
use sluice_e2e::process::eventually;

use super::cluster::{Cluster, LIMIT, RESOURCES, Reads, Storage};
use super::objects::{CRDS, Kind, PODS, WIDGETS};
use super::quiet::{STREAMING, assert_initial_events};
use super::wire::{Encoding, Event};

/// An object in the namespace `a` and on `node-0` that no other check touches.
const OWN: usize = 300;

/// Creates, updates and deletes an object, and reads it in every consistent form after each write.
pub(super) async fn reads_follow_writes(
    cluster: &Cluster,
    kind: &'static Kind,
    barrier: Storage,
    rounds: usize,
) {
    let feeds: Vec<Reads> = kind
        .encodings
        .iter()
        .map(|it| cluster.reads(kind, *it))
        .collect();
    join_all(feeds.iter().map(Reads::warm)).await;
    let assert_seen = async |version: Option<u64>| {
        join_all(
            feeds
                .iter()
                .map(|reads| assert_state(reads, version, barrier)),
        )
        .await
    };
    let mut hits = Vec::new();
    for _ in 0..rounds {
        let created = kind.create(cluster, OWN, json!({})).await;
        hits.extend(assert_seen(Some(created)).await);
        let patch = json!({"metadata": {"labels": {"size": "9"}}});
        let updated = cluster.write("PATCH", &kind.path(OWN), &patch).await;
        hits.extend(assert_seen(Some(updated)).await);
        cluster.delete(&kind.path(OWN)).await;
        hits.extend(assert_seen(None).await);
    }
    assert!(
        hits.iter().any(|it| it.wide),
        "the cache served no consistent list of {}",
        kind.resource
    );
    if barrier == Storage::Metastore {
        // Narrow reads wait only briefly for the feed, so a busy machine forwards a few.
        let misses = hits.iter().filter(|it| !it.narrow).count();
        assert!(misses * 4 <= hits.len(), "{}: {hits:?}", kind.resource);
        // No combination of write and encoding is always forwarded.
        let per_round = hits.len() / rounds;
        for case in 0..per_round {
            let mut repeats = hits.iter().skip(case).step_by(per_round);
            assert!(repeats.any(|it| it.narrow), "{}: {hits:?}", kind.resource);
        }
    }
}

/// Which reads the cache served after one write.
#[derive(Debug)]
struct Hits {
    /// The list by label.
    wide: bool,
    /// All reads by name and by node.
    narrow: bool,
}

/// Asserts that the object has this version, or is absent.
async fn assert_state(reads: &Reads, expected: Option<u64>, barrier: Storage) -> Hits {
    let kind = reads.kind;
    let gateway = &reads.user.gateway;
    let name = format!("o-{OWN}");
    let must_hit = barrier == Storage::Metastore;
    let list = async |path: String| {
        let reply = gateway.get(&path).await;
        let items = reply.list().items;
        let found = items.iter().find(|it| it.key.ends_with(&name));
        assert_eq!(found.map(|it| it.version), expected, "{reply:?}");
        reply.is_cached()
    };
    let get = async {
        let reply = gateway.get(&kind.path(OWN)).await;
        assert_eq!(
            (reply.status != 404).then(|| reply.object().version),
            expected,
            "{reply:?}"
        );
        let may_hit = must_hit && expected.is_some();
        assert!(may_hit || !reply.is_cached(), "{reply:?}");
        if let Some(version) = expected {
            let path = format!("{}?resourceVersion={version}", kind.path(OWN));
            gateway.get(&path).await.assert_equals(&reply);
        }
        reply.is_cached() || expected.is_none()
    };
    let selection = kind.select(Some("a"), "color=red", "");
    let stream = async {
        let mut watch = gateway.watch(&selection.with(STREAMING)).await;
        assert!(watch.is_cached() || !must_hit, "{}", watch.path);
        let events = watch.until(Event::ends_initial_events).await;
        let found = events.iter().find(|it| it.object.key.ends_with(&name));
        assert_eq!(
            found.map(|it| it.object.version),
            expected,
            "{}",
            watch.path
        );
    };
    let by_name = kind.select(Some("a"), "", &format!("metadata.name={name}"));
    let by_node = async {
        kind.resource != PODS.resource
            || list(kind.select(None, "", "spec.nodeName=node-0").with("")).await
    };
    let (wide, by_name, by_node, get, ()) = tokio::join!(
        list(selection.with("")),
        list(by_name.with("")),
        by_node,
        get,
        stream
    );
    assert!(wide || !must_hit, "{} was forwarded", selection.with(""));
    Hits {
        wide,
        narrow: by_name && by_node && get,
    }
}

pub(super) async fn metastore(cluster: &Cluster, kind: &'static Kind) {
    for encoding in kind.encodings {
        let reads = cluster.reads(kind, *encoding);
        reads.warm().await;
        let confirmed =
            cluster.await_feed(kind.resource, *encoding, |it| it["barrier"] == "metastore");
        confirmed.await;
    }
    reads_follow_writes(cluster, kind, Storage::Metastore, 10).await;
    // The version that the barrier reports must be one at which the apiserver agrees.
    let reads = cluster.reads(kind, Encoding::Json);
    let all = kind.all();
    super::quiet::assert_exact(
        &reads,
        &all,
        &reads.user.gateway.cached(&all.with("")).await,
    )
    .await;
    let mut watch = reads.user.gateway.cached_watch(&all.with(STREAMING)).await;
    assert_initial_events(&reads, &all, &mut watch).await;
}

/// The apiservers use this metastore, but not under the declared prefix.
pub(super) async fn wrong_prefix(cluster: &Cluster) {
    assert_declaration_is_ignored(cluster, "/elsewhere").await;
}

/// The apiservers use an etcd, and the gateway's metastore is empty.
pub(super) async fn other_store(cluster: &Cluster) {
    assert_declaration_is_ignored(cluster, "/registry").await;
}

async fn assert_declaration_is_ignored(cluster: &Cluster, prefix: &str) {
    cluster
        .set_policy(RESOURCES, &format!("metastorePrefix: {prefix}"))
        .await;
    reads_follow_writes(cluster, &PODS, Storage::Etcd, 1).await;
    let feed = cluster.await_feed("pods", Encoding::Json, |_| true).await;
    assert_eq!(feed["barrier"], "probe", "{feed}");
}

/// For a second after a CRD has gained a field, the feed's watch still prunes it.
pub(super) async fn upgraded_definition(cluster: &Cluster) {
    let gateway = &cluster.reader.gateway;
    let all = WIDGETS.all().with("");
    let definition = format!("{CRDS}/{}", WIDGETS.resource);
    WIDGETS.create(cluster, OWN + 1, json!({})).await;
    let path = WIDGETS.path(OWN + 1);
    let has_field = |body: &[u8]| String::from_utf8_lossy(body).contains("acknowledged");
    for is_known in [false, true] {
        gateway.cached(&all).await;
        let field = if is_known { "new" } else { "old" };
        let extra = json!({"type": "object", "properties": {field: {"type": "string"}}});
        let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"extra": extra}});
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
        let upgrade = json!({"spec": {"versions": [version]}});
        cluster.write("PATCH", &definition, &upgrade).await;
        eventually("the apiserver to use the new schema", LIMIT, || async {
            cluster
                .write("PATCH", &path, &json!({"extra": {"new": "acknowledged"}}))
                .await;
            let stored = cluster.reader.direct.get(&path).await;
            (has_field(&stored.body) == is_known)
                .then_some(())
                .ok_or(format!("{stored:?}"))
        })
        .await;
        let list = gateway.await_status(&all, 200).await;
        assert_eq!(has_field(&list.body), is_known, "{list:?}");
    }
    assert!(has_field(&gateway.cached(&all).await.body));
}
