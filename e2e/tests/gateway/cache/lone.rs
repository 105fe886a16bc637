//! A lone consistent read is forwarded instead of waiting for proof that the cache is current.

use futures_util::future::join_all;
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::cluster::{Cluster, LIMIT, RESOURCES};
use super::objects::PODS;
use super::operations::audited;
use super::quiet::STREAMING;

const MAPS: &str = "/api/v1/namespaces/a/configmaps";
const ACCOUNTS: &str = "/api/v1/namespaces/b/serviceaccounts";

/// Needs the large ConfigMaps that `operations::memory_limit` creates.
pub(super) async fn never_wait(cluster: &Cluster) {
    let gateway = &cluster.reader.gateway;
    cluster.set_policy(RESOURCES, "forwardBelow: 64Mi").await;
    let one = PODS.select(Some("a"), "", "metadata.name=o-1");
    let touch_pod = async |n: usize| {
        let patch = json!({"metadata": {"annotations": {"touched": n.to_string()}}});
        cluster.write("PATCH", &PODS.path(2), &patch).await
    };

    // As `kubectl wait` does, one after the other, on a resource that keeps changing.
    gateway
        .cached_watch(&one.with("watch=1&resourceVersion=0"))
        .await;
    let mut open = Vec::new();
    for n in 0..24 {
        touch_pod(n).await;
        open.push(gateway.watch(&one.with(STREAMING)).await);
    }
    assert!(open.iter().all(|it| !it.is_cached()));

    // As Helm lists a release: some MiB of a quiet resource, while others change.
    gateway
        .cached(&format!("{MAPS}?resourceVersion=0&labelSelector=absent"))
        .await;
    let assert_forwarded = async |n| {
        touch_pod(n).await;
        let list = gateway.get(MAPS).await;
        assert!(list.body.len() > 2 << 20, "{list:?}");
        assert_eq!(audited(cluster, &list).await, "small");
    };
    assert_forwarded(100).await;

    // Another client's 504s change nothing, neither while they are pending nor afterwards.
    let future = format!("{MAPS}?labelSelector=absent&resourceVersion=999999999");
    let (failed, ()) = tokio::join!(
        join_all((0..12).map(|_| gateway.get(&future))),
        assert_forwarded(101)
    );
    assert!(failed.iter().all(|it| it.status == 504), "{failed:?}");
    assert_forwarded(102).await;

    // Nor do many callers that have no right to watch.
    let watch = format!("{MAPS}?labelSelector=absent&watch=1");
    let mut strangers = Vec::new();
    for n in 0..20 {
        strangers.push(cluster.user(&format!("stranger-{n}"), &[]).await.gateway);
    }
    gateway
        .cached_watch(&format!("{watch}&resourceVersion=0"))
        .await;
    let denied = join_all(strangers.iter().map(|it| it.get(&watch))).await;
    assert!(denied.iter().all(|it| it.status == 403), "{denied:?}");
    touch_pod(99).await;
    assert!(!gateway.watch(&watch).await.is_cached());

    // Nor does another client's crowd, which the cache goes on serving.
    let (busy, nothing) = (
        cluster.user("busy", &["system:masters"]).await.gateway,
        format!("{MAPS}?labelSelector=absent"),
    );
    let waited = Notify::new();
    let loops = join_all((0..16).map(|_| async {
        loop {
            let other = json!({"metadata": {"generateName": "other-"}});
            cluster.write("POST", ACCOUNTS, &other).await;
            if busy.get(&nothing).await.is_cached() {
                waited.notify_one();
            }
        }
    }));
    let lone = async {
        for n in 103..106 {
            timeout(LIMIT, waited.notified()).await.unwrap();
            assert_forwarded(n).await;
        }
    };
    tokio::select! {
        _ = loops => {}
        () = lone => {}
    }
}
