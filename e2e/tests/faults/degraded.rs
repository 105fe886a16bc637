//! An apiserver that still serves, although its handshakes, its authorizer or its etcd are slow.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize};
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use sluice_e2e::fake::{Fake, FakeResponse, answer};
use sluice_e2e::process::eventually;
use sluice_e2e::site::Site;
use sluice_e2e::sluice::Gateway;
use tokio::net::{TcpListener, TcpStream};

use crate::rig::{QUICK, TIMEOUT};

#[derive(Default)]
struct Apiserver {
    /// The status of its health checks. With 0, they hang.
    health: AtomicU16,
    lacks_client_ca: AtomicBool,
    /// A probe sends its token once on each connection.
    probe_connections: AtomicUsize,
    probes: AtomicUsize,
    pings: AtomicUsize,
}

impl Apiserver {
    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> FakeResponse {
        let has = |header: &str| request.headers().contains_key(header);
        let path = request.uri().path();
        if has("authorization") && self.lacks_client_ca.load(SeqCst) {
            return answer(401, "");
        }
        if has("impersonate-group") && !has("impersonate-user") {
            let counter = match path {
                "/api" if has("authorization") => &self.probe_connections,
                "/api" => &self.probes,
                _ => &self.pings,
            };
            counter.fetch_add(1, SeqCst);
            return answer(400, "requested a group without impersonating a user");
        }
        match (path, self.health.load(SeqCst)) {
            (QUICK, _) => answer(200, "{}"),
            ("/health", status @ 1..) => answer(status, ""),
            // The authorizer hangs.
            _ => std::future::pending().await,
        }
    }
}

/// Returns the port of a relay that delays each new connection.
async fn relay(upstream: Fake, delay: Duration) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        let address = ("127.0.0.1", upstream.port);
        while let Ok((mut near, _)) = listener.accept().await {
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                let mut far = TcpStream::connect(address).await?;
                tokio::io::copy_bidirectional(&mut near, &mut far).await
            });
        }
        upstream.stop().await;
    });
    port
}

async fn start(apiserver: &Arc<Apiserver>, handshake: Duration) -> (Site, Gateway) {
    apiserver.health.store(200, SeqCst);
    let site = Site::create();
    let apiserver = Arc::clone(apiserver);
    let leaf = site.own.issue("upstream", &[], &[]);
    let fake = Fake::start(0, &leaf, move |request| {
        Arc::clone(&apiserver).respond(request)
    })
    .await;
    site.write("sluice.yaml", &site.proxy_config());
    site.cluster(
        "main",
        relay(fake, handshake).await,
        "own.crt",
        "  default: true\n",
    );
    let _ = site.users.issue("probe", &[], &[]);
    let probes = "users.crt, clientCAProbes: [{certFile: ../probe.crt, keyFile: ../probe.key}]";
    let cluster = std::fs::read_to_string(site.path("rules/main.yaml")).unwrap();
    let cluster = cluster
        .replace("users.crt", probes)
        .replace("100ms", "100ms, path: /health");
    site.write("rules/main.yaml", &cluster);
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    (site, gateway)
}

async fn read(site: &Site) -> u16 {
    site.superuser_client()
        .once("GET", QUICK, "")
        .await
        .unwrap()
        .status
        .as_u16()
}

async fn until_more(counter: &AtomicUsize, more: usize) {
    let goal = counter.load(SeqCst) + more;
    eventually("more requests", TIMEOUT, || async {
        let count = counter.load(SeqCst);
        (count >= goal).then_some(()).ok_or(count.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_handshakes_succeed_and_a_reload_keeps_the_probes_connection() {
    let apiserver = Arc::default();
    let (site, gateway) = start(&apiserver, Duration::from_secs(4)).await;
    assert_eq!(read(&site).await, 200);
    let rules = "{apiVersion: sluice.io/v1alpha1, kind: RateRules, metadata: {name: a}, \
        spec: {cluster: main, rules: [{name: a, match: {users: [a]}, rate: {perSecond: 1}}]}}";
    site.write("rules/limits.yaml", rules);
    let reloaded = gateway.admin.once("POST", "/admin/v1/reload", "").await;
    assert_eq!(reloaded.unwrap().status, 200);
    until_more(&apiserver.probes, 2).await;
    assert_eq!(apiserver.probe_connections.load(SeqCst), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_apiserver_that_ignores_certificates_proves_no_ca() {
    let apiserver = Arc::<Apiserver>::default();
    apiserver.lacks_client_ca.store(true, SeqCst);
    let (site, _gateway) = start(&apiserver, Duration::ZERO).await;
    assert_eq!(read(&site).await, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_stays_ready_while_an_unready_apiserver_responds_and_accepts_it() {
    let apiserver = Arc::default();
    let (site, gateway) = start(&apiserver, Duration::ZERO).await;
    let get = async |path| gateway.admin.once("GET", path, "").await.unwrap();
    for (health, state, expected) in [
        (0, "unready", 200),
        (500, "returned 500", 200),
        (401, "refusing", 500),
    ] {
        apiserver.health.store(health, SeqCst);
        eventually(state, TIMEOUT, || async {
            let endpoints = get("/admin/v1/endpoints").await.json().to_string();
            endpoints.contains(state).then_some(()).ok_or(endpoints)
        })
        .await;
        if health == 0 {
            // For longer than a replica that is cut off stays ready.
            until_more(&apiserver.pings, 6).await;
            assert_eq!(read(&site).await, 200);
        }
        assert_eq!(get("/readyz").await.status, expected, "{state}");
    }
}
