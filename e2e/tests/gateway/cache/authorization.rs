//! The cache serves a caller exactly what the apiserver would let that caller read.

use serde_json::{Value, json};

use super::cluster::{Cluster, User, anonymous};
use super::objects::PODS;
use super::wire::Encoding;

pub(super) const ALL_PODS: &str = "/api/v1/pods?resourceVersion=0";
pub(super) const PODS_OF_A: &str = "/api/v1/namespaces/a/pods?resourceVersion=0";

pub(super) fn pod_rules(verbs: &[&str]) -> Value {
    json!([{"apiGroups": [""], "resources": ["pods"], "verbs": verbs}])
}

/// The timeout ends a watch that was allowed by mistake.
async fn assert_forbidden(user: &User, path: &str) {
    let reply = user
        .assert_forwarded(&format!("{path}&timeoutSeconds=1"))
        .await;
    assert_eq!(reply.status, 403, "{reply:?}");
}

pub(super) async fn namespaces(cluster: &Cluster) {
    cluster
        .grant(
            Some("a"),
            "User",
            "alice",
            pod_rules(&["get", "list", "watch"]),
        )
        .await;
    let alice = cluster.user("alice", &[]).await;
    let items = alice.gateway.cached(PODS_OF_A).await.list().items;
    assert!(
        !items.is_empty() && items.iter().all(|it| it.key.starts_with("a/")),
        "{items:?}"
    );
    alice
        .gateway
        .cached(&format!("{}?resourceVersion=0", PODS.path(0)))
        .await;
    alice
        .gateway
        .cached_watch(&format!("{PODS_OF_A}&watch=1"))
        .await;
    cluster
        .reader
        .gateway
        .cached("/api/v1/namespaces/a/configmaps?resourceVersion=0")
        .await;
    for path in [
        ALL_PODS,
        "/api/v1/pods?resourceVersion=0&watch=1",
        "/api/v1/pods?resourceVersion=0&fieldSelector=metadata.namespace%3Da",
        "/api/v1/namespaces/a-b/pods?resourceVersion=0",
        "/api/v1/namespaces/a/configmaps?resourceVersion=0",
    ] {
        assert_forbidden(&alice, path).await;
    }
    let other = alice
        .assert_forwarded(&format!("{}?resourceVersion=0", PODS.path(1)))
        .await;
    assert_eq!(other.status, 403, "{other:?}");

    // A token of the whole collection must not lead out of the caller's namespace.
    let token = cluster
        .reader
        .gateway
        .cached("/api/v1/pods?limit=1")
        .await
        .list()
        .token;
    let path = format!("/api/v1/namespaces/a/pods?continue={token}");
    alice
        .gateway
        .get(&path)
        .await
        .assert_equals(&alice.direct.get(&path).await);

    // The impersonated user's rights count, not the caller's.
    let root = cluster.user("root", &["system:masters"]).await;
    root.gateway.cached(ALL_PODS).await;
    let acting = root.with("impersonate-user", "alice");
    acting.gateway.cached(PODS_OF_A).await;
    assert_forbidden(&acting, ALL_PODS).await;

    let reply = anonymous(&cluster.stack).await.get(PODS_OF_A).await;
    assert!(
        matches!(reply.status, 401 | 403) && !reply.is_cached(),
        "{reply:?}"
    );
}

pub(super) async fn attributes(cluster: &Cluster) {
    cluster
        .grant(None, "Group", "listers", pod_rules(&["list"]))
        .await;
    let member = cluster.user("bob", &["listers"]).await;
    member.gateway.cached(ALL_PODS).await;
    assert_forbidden(&member, &format!("{ALL_PODS}&watch=1")).await;
    let object = member
        .assert_forwarded(&format!("{}?resourceVersion=0", PODS.path(0)))
        .await;
    assert_eq!(object.status, 403, "{object:?}");
    assert_forbidden(&cluster.user("bob", &[]).await, ALL_PODS).await;

    let mut one_name = pod_rules(&["get", "list"]);
    one_name[0]["resourceNames"] = json!(["o-0"]);
    cluster.grant(Some("a"), "User", "carol", one_name).await;
    let carol = cluster.user("carol", &[]).await;
    let named = format!("{PODS_OF_A}&fieldSelector=metadata.name%3D");
    assert_eq!(
        carol
            .gateway
            .cached(&format!("{named}o-0"))
            .await
            .list()
            .items
            .len(),
        1
    );
    assert_forbidden(&carol, &format!("{named}o-3")).await;
    assert_forbidden(&carol, PODS_OF_A).await;
    let object = format!("{}?resourceVersion=0", PODS.path(0));
    carol.gateway.cached(&object).await;
    let status = carol
        .assert_forwarded(&object.replace('?', "/status?"))
        .await;
    assert_eq!(status.status, 403, "{status:?}");
}

/// The Node authorizer decides by selectors, and by the pods that are bound to the node.
pub(super) async fn nodes(cluster: &Cluster) {
    let maps = "/api/v1/namespaces/b/configmaps";
    for name in ["mounted", "private"] {
        cluster
            .write("POST", maps, &json!({"metadata": {"name": name}}))
            .await;
    }
    let pod = json!({"metadata": {"name": "mounts"}, "spec": {
        "nodeName": "node-0",
        "containers": [{"name": "main", "image": "image"}],
        "volumes": [{"name": "config", "configMap": {"name": "mounted"}}],
    }});
    cluster
        .write("POST", "/api/v1/namespaces/b/pods", &pod)
        .await;
    let node = cluster.user("system:node:node-0", &["system:nodes"]).await;
    let node = node.with("accept", Encoding::Protobuf.accept());

    let on = format!("{ALL_PODS}&fieldSelector=spec.nodeName%3D");
    assert!(
        !node
            .gateway
            .cached(&format!("{on}node-0"))
            .await
            .list()
            .items
            .is_empty()
    );
    node.gateway
        .cached_watch(&format!("{on}node-0&watch=1"))
        .await;
    assert_forbidden(&node, &format!("{on}node-1")).await;
    assert_forbidden(&node, &format!("{on}node-1&watch=1")).await;
    assert_forbidden(
        &node,
        &format!("{ALL_PODS}&fieldSelector=spec.nodeName!%3Dnode-0"),
    )
    .await;
    assert_forbidden(&node, ALL_PODS).await;

    let named = format!("{maps}?resourceVersion=0&fieldSelector=metadata.name%3D");
    node.direct
        .await_status(&format!("{named}mounted"), 200)
        .await;
    let mut watch = node
        .gateway
        .cached_watch(&format!("{named}mounted&watch=1"))
        .await;
    assert_eq!(watch.next().await.unwrap().object.key, "b/mounted");
    assert_forbidden(&node, &format!("{named}private&watch=1")).await;
    assert_forbidden(&node, &format!("{maps}?resourceVersion=0")).await;
}
