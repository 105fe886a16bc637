//! Local authorization while the apiserver is gone, or has another authorizer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use http::Request;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde_json::{Value, json};
use sluice_e2e::fake::{Fake, answer};
use sluice_e2e::process::eventually;
use sluice_e2e::stack::GATEWAY;

use super::super::authorization::{ALL_PODS, PODS_OF_A, pod_rules};
use super::super::cluster::{Cluster, LIMIT};
use super::differential::{Differential, POLICY_RESOURCES};
use super::{LOCAL, await_local, await_state, count, status};

const FALLBACK: &str = "sluice_cache_authorization_fallback{";

/// With `staleFor`, local decisions last through an outage. They resume after it.
pub(super) async fn outage(cluster: &mut Cluster) {
    cluster
        .set_policy(POLICY_RESOURCES, &format!("{LOCAL}, staleFor: 10m"))
        .await;
    cluster
        .grant(Some("a"), "Group", "night", pod_rules(&["list"]))
        .await;
    let known = cluster.user("known", &["night"]).await;
    let unseen = cluster.user("unseen", &["night"]).await;
    await_local(cluster, &known.gateway, PODS_OF_A).await;

    cluster.stack.apiservers[0].kill();
    eventually("a response with a warning", LIMIT, || async {
        let reply = unseen.gateway.get(PODS_OF_A).await;
        let is_stale = reply.is_cached() && !reply.header("warning").is_empty();
        is_stale.then_some(()).ok_or(format!("{reply:?}"))
    })
    .await;
    assert_eq!(unseen.gateway.get(ALL_PODS).await.status, 503);

    cluster.set_policy(POLICY_RESOURCES, LOCAL).await;
    cluster.stack.apiservers[0].start();
    cluster.stack.apiservers[0].ready().await;
    await_state(cluster, "ready").await;
    cluster.reconnect().await;
    await_local(cluster, &known.gateway, PODS_OF_A).await;
}

/// A webhook authorizer that comes first, and can deny everybody's requests in namespace `a`.
pub(super) struct Webhook {
    denies: Arc<AtomicBool>,
    _server: Fake,
}

impl Webhook {
    /// It applies from the apiserver's next start.
    pub(super) async fn configure(cluster: &mut Cluster) -> Webhook {
        let stack = &mut cluster.stack;
        let denies = Arc::<AtomicBool>::default();
        let shared = Arc::clone(&denies);
        let script = move |request: Request<Incoming>| {
            let denies = shared.load(Ordering::Relaxed);
            async move {
                let body = request.collect().await.map(|it| it.to_bytes());
                let mut review: Value =
                    serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default();
                let spec = &review["spec"];
                let is_denied = denies
                    && spec["resourceAttributes"]["namespace"] == "a"
                    && spec["user"] != GATEWAY;
                review["status"] = json!({"allowed": false, "denied": is_denied});
                answer(200, review.to_string())
            }
        };
        let server = Fake::start(0, &stack.pki.serving, script).await;
        let url = format!("https://127.0.0.1:{}", server.port);
        let kubeconfig = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "it",
            "clusters": [{"name": "it", "cluster": {"server": url, "certificate-authority": stack.pki.authority.ca}}],
            "users": [{"name": "it", "user": {}}],
            "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
        });
        let file = stack.dir.join("webhook.json");
        std::fs::write(&file, kubeconfig.to_string()).unwrap();
        for flag in [
            "--authorization-mode=Webhook,Node,RBAC",
            // As in older versions, only a review can then reveal it.
            "--feature-gates=ComponentFlagz=false",
            &format!("--authorization-webhook-config-file={}", file.display()),
            "--authorization-webhook-version=v1",
            "--authorization-webhook-cache-unauthorized-ttl=1ms",
        ] {
            stack.apiservers[0].replace_flag(flag);
        }
        Webhook {
            denies,
            _server: server,
        }
    }
}

/// The policy's declaration is false. Once a review has shown that, every read is exact again.
pub(super) async fn denying_webhook(
    cluster: &Cluster,
    webhook: &Webhook,
    reads: &mut Differential,
) {
    reads.connect(cluster).await;
    let reader = &cluster.reader;
    await_local(cluster, &reader.gateway, PODS_OF_A).await;
    assert_eq!(cluster.stack.gateway.metric(FALLBACK).await, 0.0);
    webhook.denies.store(true, Ordering::Relaxed);
    let changed = Instant::now();
    reader.gateway.await_status(PODS_OF_A, 403).await;
    let error = await_state(cluster, "fallback").await["error"].to_string();
    assert!(error.contains("remove authorization.local"), "{error}");
    assert_eq!(cluster.stack.gateway.metric(FALLBACK).await, 1.0);
    cluster.stack.gateway.assert_problem("is suspended").await;

    let before = count(cluster, "allowedLocally").await;
    let tally = reads.compare(changed).await;
    assert!(tally.revoked > 0 && tally.allowed > 0, "{tally:?}");
    assert_eq!(count(cluster, "allowedLocally").await, before);
    assert_eq!(status(cluster).await["state"], "fallback");
}
