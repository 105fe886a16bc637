//! Problems that must not affect a serving gateway's clients or its readiness: a failed or late
//! upgrade, a DNS failure, and idle connections to the admin listener.

use std::time::Duration;

use rustix::process::Signal;
use sluice_e2e::client::Client;
use sluice_e2e::lines::Lines;
use sluice_e2e::namespace::in_namespace;
use sluice_e2e::process::eventually;
use sluice_e2e::sluice::Gateway;

use crate::handover::wait_for_log;
use crate::upstream::{Fixture, QUICK, SLOW, WATCH};

const TIMEOUT: Duration = Duration::from_secs(30);

const UPGRADES: &str = "upgradeSocket: upgrade.sock\n";

/// Starts a gateway whose drain timeout is longer than the test.
async fn serving(more: &str) -> (Fixture, Gateway) {
    let fixture = Fixture::of(more).await;
    change(
        &fixture,
        "sluice.yaml",
        "drainTimeout: 2s",
        "drainTimeout: 10m",
    );
    let mut gateway = fixture.site.gateway();
    gateway.start();
    gateway.ready().await;
    (fixture, gateway)
}

fn change(fixture: &Fixture, file: &str, old: &str, new: &str) {
    let text = std::fs::read_to_string(fixture.site.path("sluice.yaml")).unwrap();
    fixture.site.write(file, &text.replace(old, new));
}

async fn status(client: &Client, method: &str, path: &str) -> u16 {
    let response = tokio::time::timeout(TIMEOUT, client.once(method, path, "")).await;
    response.unwrap().unwrap().status.as_u16()
}

#[tokio::test(flavor = "multi_thread")]
async fn misconfigured_successor_exits_before_the_old_process_drains() {
    let (fixture, gateway) = serving(UPGRADES).await;
    fixture.site.write("none.crt", "no certificate");
    let tracing = "tracing: { endpoint: 'https://localhost:1/v1/traces', caFile: none.crt, samplesPerMillion: 1 }\nlog:";
    change(&fixture, "broken.yaml", "log:", tracing);
    let mut broken = gateway.successor_with(&fixture.site.path("broken.yaml"));
    assert_eq!(broken.wait_exit(TIMEOUT).code(), Some(1));
    assert_eq!(
        status(&fixture.site.superuser_client(), "GET", QUICK).await,
        200
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn successor_does_not_wait_for_a_draining_process() {
    let (fixture, mut gateway) = serving(UPGRADES).await;
    let _watch = Lines::open(&fixture.site.superuser_client(), WATCH)
        .await
        .unwrap();
    gateway.process().unwrap().signal(Signal::TERM);
    wait_for_log(gateway.process().unwrap(), "draining").await;
    let _next = gateway.successor();
    gateway.ready().await;
    assert_eq!(
        status(&fixture.site.superuser_client(), "GET", QUICK).await,
        200
    );
    assert!(
        !gateway.process().unwrap().has_ended(),
        "the old process is still draining"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn resuming_after_a_failed_handover_keeps_requests_and_limits() {
    let etcd = sluice_e2e::ports::free();
    let store = format!(
        "metastore: {{ dataDir: data, etcd: {{ address: '127.0.0.1:{etcd}', insecureLoopback: true }} }}"
    );
    let (fixture, mut gateway) = serving(&format!("{UPGRADES}{store}\n")).await;
    let rules = "apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: { name: r }\n\
                 spec: { cluster: main, rules: [{ name: one, inFlight: { max: 1, key: [] } }] }\n";
    fixture.site.write("rules/limits.yaml", rules);
    assert_eq!(
        status(&gateway.admin, "POST", "/admin/v1/reload").await,
        200
    );
    let user = fixture.site.superuser_client();
    let seen = fixture.upstream.seen().len();
    let in_flight = tokio::spawn(async move { status(&user, "GET", SLOW).await });
    eventually("the request upstream", TIMEOUT, || async {
        (fixture.upstream.seen().len() > seen)
            .then_some(())
            .ok_or(String::new())
    })
    .await;
    std::fs::create_dir_all(fixture.site.path("no-lock/sluice.lock")).unwrap();
    change(&fixture, "broken.yaml", "dataDir: data", "dataDir: no-lock");
    let _broken = gateway.successor_with(&fixture.site.path("broken.yaml"));
    wait_for_log(gateway.process().unwrap(), "this process resumes serving").await;
    // The slow request still holds the only permit.
    assert_eq!(
        status(&fixture.site.superuser_client(), "GET", QUICK).await,
        429
    );
    gateway.process().unwrap().signal(Signal::TERM);
    wait_for_log(gateway.process().unwrap(), "shutdown: ended").await;
    fixture.slow.add_permits(1);
    assert_eq!(in_flight.await.unwrap(), 200);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a network namespace"]
async fn dns_failure_of_one_cluster_does_not_fail_readiness() {
    if !in_namespace() {
        return;
    }
    let (fixture, mut gateway) = serving("").await;
    let cluster = "apiVersion: sluice.io/v1alpha1\nkind: UpstreamCluster\nmetadata: { name: gone }\nspec:\n\
                   \x20 hosts: [a.test]\n  discovery: { dns: { url: 'https://gone.invalid:1' } }\n\
                   \x20 tls: { caFile: ../own.crt }\n  identity: { mode: passThrough }\n  clients: { anonymous: true }\n";
    fixture.site.write("rules/gone.yaml", cluster);
    assert_eq!(
        status(&gateway.admin, "POST", "/admin/v1/reload").await,
        200
    );
    assert_eq!(status(&gateway.admin, "GET", "/readyz").await, 200);
    gateway.kill();
    gateway.start();
    gateway.ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_unauthenticated_connections_do_not_block_admin_probes() {
    let (fixture, gateway) = serving("").await;
    let operator = gateway.admin.http2().await.unwrap();
    let unauthenticated = Client::new(fixture.site.ports[1], &fixture.site.own.ca, None);
    let mut silent = Vec::new();
    for _ in 0..300 {
        silent.push(
            tokio::time::timeout(TIMEOUT, unauthenticated.connect_tls("h2"))
                .await
                .unwrap(),
        );
    }
    assert_eq!(status(&unauthenticated, "GET", "/readyz").await, 200);
    assert_eq!(
        operator.send("GET", "/metrics", "").await.unwrap().status,
        200
    );
}
