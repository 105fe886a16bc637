//! Local authorization while its feeds are stuck, reviews disagree, or the apiserver is gone.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use parking_lot::Mutex;
use serde_json::{Value, json};
use sluice_e2e::client::{Client, Http2};
use sluice_e2e::fake::{Fake, FakeResponse, Streamed, answer};
use sluice_e2e::process::eventually;
use sluice_e2e::stack::GATEWAY;
use tokio::time::sleep;

use super::super::authorization::{ALL_PODS, PODS_OF_A, pod_rules};
use super::super::cluster::{Cluster, LIMIT, RBAC, User};
use super::differential::{Differential, POLICY_RESOURCES};
use super::{LOCAL, REVOKED_WITHIN, await_local, await_state, count, status};

const FALLBACK: &str = "sluice_cache_authorization_fallback{";
const SERVICES: &str = "/api/v1/services?resourceVersion=0";
const POLL: Duration = Duration::from_millis(100);

#[derive(Default)]
struct Faults {
    /// RBAC watches stay open and deliver nothing.
    is_stuck: bool,
    /// The reviews of this user fail.
    failing: &'static str,
    /// The reviews of this user allow nothing.
    refused: &'static str,
    refusals: usize,
    /// The user of each review so far.
    reviewed: Vec<String>,
    rbac_requests: usize,
}

/// Stands between the gateway and the apiserver.
pub(super) struct Proxy {
    faults: Arc<Mutex<Faults>>,
    original: String,
    _server: Fake,
}

impl Proxy {
    pub(super) async fn insert(cluster: &Cluster) -> Proxy {
        let (pki, port) = (&cluster.stack.pki, cluster.stack.apiservers[0].port);
        let client = Client::new(
            port,
            &pki.authority.ca,
            Some(&pki.authority.issue(GATEWAY, &[], &[])),
        );
        let (upstream, faults) = (client.http2().await.unwrap(), Arc::default());
        let shared = Arc::clone(&faults);
        let script = move |request| {
            relay(
                request,
                client.clone(),
                upstream.clone(),
                Arc::clone(&shared),
            )
        };
        let server = Fake::start(0, &pki.serving, script).await;
        let original = std::fs::read_to_string(cluster.stack.rules.join("cluster.yaml")).unwrap();
        let changed = original.replace(&format!(":{port}\n"), &format!(":{}\n", server.port));
        move_feeds(cluster, &changed).await;
        Proxy {
            faults,
            original,
            _server: server,
        }
    }

    pub(super) async fn remove(self, cluster: &Cluster) {
        move_feeds(cluster, &self.original).await;
    }

    /// Whether the cache serves a read although the user has never been reviewed.
    async fn is_unreviewed(
        &self,
        cluster: &Cluster,
        name: &str,
        groups: &[&str],
        path: &str,
    ) -> bool {
        let reply = cluster.user(name, groups).await.gateway.get(path).await;
        reply.is_cached() && !self.faults.lock().reviewed.iter().any(|it| it == name)
    }

    /// Returns once a user whom the gateway has never seen is served without a review.
    async fn await_local(&self, cluster: &Cluster, prefix: &str, group: &str, path: &str) {
        eventually("a read without a review", LIMIT, || async {
            let name = format!("{prefix}{}", self.faults.lock().reviewed.len());
            let is_local = self.is_unreviewed(cluster, &name, &[group], path).await;
            is_local.then_some(()).ok_or(name)
        })
        .await;
    }
}

async fn move_feeds(cluster: &Cluster, rules: &str) {
    cluster.set_policy(POLICY_RESOURCES, "").await;
    cluster.set_rules("cluster.yaml", rules).await;
    cluster.set_policy(POLICY_RESOURCES, LOCAL).await;
    await_state(cluster, "ready").await;
}

async fn relay(
    request: Request<Incoming>,
    client: Client,
    upstream: Http2,
    faults: Arc<Mutex<Faults>>,
) -> FakeResponse {
    let (parts, body) = request.into_parts();
    let path = parts.uri.path_and_query().unwrap().as_str();
    let body = body
        .collect()
        .await
        .map(|it| it.to_bytes())
        .unwrap_or_default();
    if let Ok(review) = serde_json::from_slice::<Value>(&body)
        && let Some(user) = review["spec"]["user"].as_str()
    {
        let mut faults = faults.lock();
        faults.reviewed.push(user.to_owned());
        if user == faults.failing {
            return answer(400, "");
        } else if user == faults.refused {
            faults.refusals += 1;
            return answer(201, r#"{"status": {"allowed": false}}"#);
        }
    }
    faults.lock().rbac_requests += usize::from(path.starts_with(RBAC));
    let can_stick = path.starts_with(RBAC) && path.contains("watch=true");
    let mut request = client
        .request(parts.method.as_str(), path)
        .body(Full::new(body))
        .unwrap();
    *request.headers_mut() = parts.headers;
    let Ok(response) = upstream.open(request).await else {
        return answer(502, "");
    };
    let (parts, mut body) = response.into_parts();
    let (sender, receiver) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Some(Ok(frame)) = body.frame().await {
            while can_stick && faults.lock().is_stuck {
                sleep(POLL).await;
            }
            if sender.send(frame.into_data().unwrap_or_default()).is_err() {
                return;
            }
        }
    });
    Response::from_parts(parts, Streamed(receiver).boxed())
}

pub(super) async fn stuck_feeds(cluster: &Cluster, proxy: &Proxy) {
    cluster
        .grant(None, "Group", "staff", pod_rules(&["list"]))
        .await;
    cluster
        .grant(None, "Group", "guests", pod_rules(&["list"]))
        .await;
    // A sample would find the revocation, so only the age of the proof can stop these reads.
    proxy.faults.lock().failing = "guest";
    let guest = cluster.user("guest", &["guests"]).await;
    proxy
        .await_local(cluster, "staff-", "staff", ALL_PODS)
        .await;
    guest.gateway.cached(ALL_PODS).await;

    proxy.faults.lock().is_stuck = true;
    cluster
        .delete(&format!("{RBAC}/clusterrolebindings/guests"))
        .await;
    let (revoked, mut served) = (Instant::now(), 0);
    loop {
        let sent = revoked.elapsed();
        let reply = guest.gateway.get(ALL_PODS).await;
        if reply.status == 403 {
            break;
        }
        assert!(
            sent < REVOKED_WITHIN,
            "{sent:?} after the revocation: {reply:?}"
        );
        served += 1;
        sleep(POLL).await;
    }
    eprintln!(
        "{served} reads in {:.1?} after the revocation",
        revoked.elapsed()
    );
    // Rights that remain are reviewed meanwhile.
    let member = cluster.user("member", &["staff"]).await;
    member.gateway.cached(ALL_PODS).await;
    assert!(proxy.faults.lock().reviewed.iter().any(|it| it == "member"));
    await_state(cluster, "unavailable").await;

    proxy.faults.lock().is_stuck = false;
    proxy
        .await_local(cluster, "staff-", "staff", ALL_PODS)
        .await;
    assert_eq!(guest.assert_forwarded(ALL_PODS).await.status, 403);
}

/// With `staleFor`, remembered reviews are renewed, except those of reads that are local by now.
pub(super) async fn renewals(cluster: &Cluster, proxy: &Proxy) {
    cluster
        .set_policy(POLICY_RESOURCES, &format!("{LOCAL}, staleFor: 10m"))
        .await;
    let node = cluster.user("system:node:n1", &["system:nodes"]).await;
    node.gateway
        .cached("/api/v1/namespaces/a/configmaps/n1?resourceVersion=0")
        .await;
    proxy
        .await_local(cluster, "staff-", "staff", ALL_PODS)
        .await;
    let before = proxy.faults.lock().reviewed.len();
    // The review of `member`, from when the feeds were stuck, is due within this time.
    sleep(Duration::from_secs(7)).await;
    let renewed = proxy.faults.lock().reviewed[before..].to_vec();
    let has = |name: &str| renewed.iter().any(|it| it == name);
    assert!(has("system:node:n1") && !has("member"), "{renewed:?}");
    cluster.set_policy(POLICY_RESOURCES, LOCAL).await;
}

/// Reads as a node whose reviews allow nothing, until a sample has shown that.
async fn contradict(cluster: &Cluster, proxy: &Proxy, name: &'static str) -> User {
    proxy
        .await_local(cluster, "system:node:new-", "system:nodes", SERVICES)
        .await;
    let node = cluster.user(name, &["system:nodes"]).await;
    proxy.faults.lock().refused = name;
    eventually("a forwarded read", LIMIT, || async {
        let reply = node.gateway.get(SERVICES).await;
        let is_noticed = !reply.is_cached() && proxy.faults.lock().refusals > 0;
        is_noticed.then_some(()).ok_or(format!("{reply:?}"))
    })
    .await;
    node
}

/// An apiserver that takes two seconds to learn of a grant causes no fallback.
pub(super) async fn lagging_apiserver(cluster: &Cluster, proxy: &Proxy) {
    // The same error was logged before the gateway had the right to get `/flagz`.
    let earlier = cluster.gateway_log().len();
    contradict(cluster, proxy, "system:node:late").await;
    sleep(Duration::from_secs(2)).await;
    proxy.faults.lock().refused = "";
    proxy
        .await_local(cluster, "system:node:new-", "system:nodes", SERVICES)
        .await;
    let log = cluster.gateway_log().split_off(earlier);
    assert!(
        !log.contains("every cached read now needs a review"),
        "{log}"
    );
}

pub(super) async fn lasting_difference(cluster: &Cluster, proxy: &Proxy) {
    let gateway = &cluster.stack.gateway;
    assert_eq!(gateway.metric(FALLBACK).await, 0.0);
    contradict(cluster, proxy, "system:node:odd").await;
    let before = proxy.faults.lock().rbac_requests;
    let status = await_state(cluster, "fallback").await;
    // Nothing has depended on RBAC meanwhile. This allows for the last proofs and the new lists.
    let requests = proxy.faults.lock().rbac_requests - before;
    assert!(
        requests <= 16,
        "{requests} requests for roles and bindings at rest"
    );
    assert!(
        status["error"]
            .as_str()
            .unwrap()
            .contains("system:node:odd"),
        "{status}"
    );
    assert_eq!(gateway.metric(FALLBACK).await, 1.0);
    assert!(
        !proxy
            .is_unreviewed(cluster, "system:node:other", &["system:nodes"], SERVICES)
            .await
    );

    proxy.faults.lock().refused = "";
    await_state(cluster, "ready").await;
    assert_eq!(gateway.metric(FALLBACK).await, 0.0);
    proxy
        .await_local(cluster, "system:node:new-", "system:nodes", SERVICES)
        .await;
}

/// With `staleFor`, local decisions last through an outage. They resume after it.
pub(super) async fn outage(cluster: &mut Cluster) {
    cluster
        .set_policy(POLICY_RESOURCES, &format!("{LOCAL}, staleFor: 10m"))
        .await;
    cluster
        .grant(Some("a"), "Group", "night", pod_rules(&["list"]))
        .await;
    let (known, unseen) = (
        cluster.user("known", &["night"]).await,
        cluster.user("unseen", &["night"]).await,
    );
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
    let ready = Instant::now();
    await_state(cluster, "ready").await;
    eprintln!(
        "roles and bindings were back {:.1?} after the apiserver",
        ready.elapsed()
    );
    // The next bookmark, which also shows that a watch works, takes a minute.
    assert!(ready.elapsed() < LIMIT / 2);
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
        let (stack, denies) = (&mut cluster.stack, Arc::<AtomicBool>::default());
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
    webhook.denies.store(true, Ordering::Relaxed);
    let changed = Instant::now();
    reader.gateway.await_status(PODS_OF_A, 403).await;
    let error = await_state(cluster, "fallback").await["error"].to_string();
    assert!(error.contains("remove authorization.local"), "{error}");

    let before = count(cluster, "allowedLocally").await;
    let tally = reads.compare(changed).await;
    assert!(tally.revoked > 0 && tally.allowed > 0, "{tally:?}");
    assert_eq!(count(cluster, "allowedLocally").await, before);
    assert_eq!(status(cluster).await["state"], "fallback");
}
