//! `staleFor`: what the cache serves while no apiserver is reachable.

use sluice_e2e::process::eventually;

use super::authorization::{ALL_PODS, PODS_OF_A, pod_rules};
use super::cluster::{Cluster, LIMIT, RESOURCES};
use super::objects::PODS;
use super::operations::{audited, requests};
use super::wire::Encoding;

pub(super) async fn stale(cluster: &mut Cluster) {
    cluster.set_policy(RESOURCES, "staleFor: 10m").await;
    cluster
        .grant(Some("a"), "User", "erin", pod_rules(&["list"]))
        .await;
    let erin = cluster.user("erin", &[]).await;
    let unseen = cluster.user("frank", &[]).await;
    cluster.reads(&PODS, Encoding::Json).warm().await;
    let fresh = erin.gateway.cached(PODS_OF_A).await;
    assert_eq!(fresh.header("warning"), "");

    cluster.stack.apiservers[0].kill();
    eventually("a response with a warning", LIMIT, || async {
        let reply = erin.gateway.get(PODS_OF_A).await;
        (!reply.header("warning").is_empty())
            .then_some(())
            .ok_or(format!("{reply:?}"))
    })
    .await;

    let reply = erin.gateway.get(PODS_OF_A).await;
    assert!(
        reply.is_cached() && reply.header("warning").starts_with("299 - \""),
        "{reply:?}"
    );
    assert_eq!(reply.list().items, fresh.list().items);
    assert_eq!(audited(cluster, &reply).await, "stale");
    assert!(requests(cluster, &[("resource", "pods"), ("result", "stale")]).await >= 2.0);
    cluster
        .await_feed("pods", Encoding::Json, |it| it["state"] == "reconnecting")
        .await;
    let ready = cluster
        .stack
        .gateway
        .admin
        .once("GET", "/readyz", "")
        .await
        .unwrap();
    assert_eq!(ready.status, 200, "{ready:?}");

    let (consistent, elsewhere, unknown) = tokio::join!(
        erin.gateway.get("/api/v1/namespaces/a/pods"),
        erin.gateway.get(ALL_PODS),
        unseen.gateway.get(PODS_OF_A),
    );
    for reply in [consistent, elsewhere, unknown] {
        assert_eq!(reply.status, 503, "{reply:?}");
    }

    cluster.set_policy(RESOURCES, "staleFor: 1s").await;
    erin.gateway.await_status(PODS_OF_A, 503).await;
    eventually("/readyz to fail", LIMIT, || async {
        let ready = cluster
            .stack
            .gateway
            .admin
            .once("GET", "/readyz", "")
            .await
            .unwrap();
        (ready.status == 500)
            .then_some(())
            .ok_or(format!("{ready:?}"))
    })
    .await;
}
