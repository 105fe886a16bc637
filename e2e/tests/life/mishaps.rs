//! What goes wrong beside a gateway that serves: a successor fails or comes late, a name is gone,
//! strangers sit on the admin listener. Its clients and its balancer notice none of it.

use std::time::Duration;

use rustix::process::Signal;
use sluice_e2e::client::Client;
use sluice_e2e::lines::Lines;
use sluice_e2e::process::eventually;
use sluice_e2e::sluice::Gateway;

use crate::handover::logged;
use crate::upstream::{Behind, QUICK, SLOW, WATCH};

const LIMIT: Duration = Duration::from_secs(30);

const UPGRADES: &str = "upgradeSocket: upgrade.sock\n";

/// With a drain that outlasts the test.
async fn serving(more: &str) -> (Behind, Gateway) {
    let behind = Behind::of(more).await;
    change(
        &behind,
        "sluice.yaml",
        "drainTimeout: 2s",
        "drainTimeout: 10m",
    );
    let mut gateway = behind.site.gateway();
    gateway.start();
    gateway.ready().await;
    (behind, gateway)
}

fn change(behind: &Behind, file: &str, old: &str, new: &str) {
    let text = std::fs::read_to_string(behind.site.path("sluice.yaml")).unwrap();
    behind.site.write(file, &text.replace(old, new));
}

async fn status(client: &Client, method: &str, path: &str) -> u16 {
    let answer = tokio::time::timeout(LIMIT, client.once(method, path, "")).await;
    answer.unwrap().unwrap().status.as_u16()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_fails_before_it_sends_anybody_away() {
    let (behind, gateway) = serving(UPGRADES).await;
    behind.site.write("none.crt", "no certificate");
    let tracing = "tracing: { endpoint: 'https://localhost:1/v1/traces', caFile: none.crt, samplesPerMillion: 1 }\nlog:";
    change(&behind, "broken.yaml", "log:", tracing);
    let mut broken = gateway.successor_with(&behind.site.path("broken.yaml"));
    assert_eq!(broken.wait_exit(LIMIT).code(), Some(1));
    assert_eq!(status(&behind.site.user(), "GET", QUICK).await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_does_not_wait_for_an_end_that_has_begun() {
    let (behind, mut gateway) = serving(UPGRADES).await;
    let _watch = Lines::open(&behind.site.user(), WATCH).await.unwrap();
    gateway.process().unwrap().signal(Signal::TERM);
    logged(gateway.process().unwrap(), "draining").await;
    let _next = gateway.successor();
    gateway.ready().await;
    assert_eq!(status(&behind.site.user(), "GET", QUICK).await, 200);
    assert!(!gateway.process().unwrap().has_ended(), "it drains on");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_comes_back_costs_no_request_and_no_limit() {
    let etcd = sluice_e2e::ports::free();
    let store = format!(
        "metastore: {{ dataDir: data, etcd: {{ address: '127.0.0.1:{etcd}', insecureLoopback: true }} }}"
    );
    let (behind, mut gateway) = serving(&format!("{UPGRADES}{store}\n")).await;
    let rules = "apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: { name: r }\n\
                 spec: { cluster: main, rules: [{ name: one, inFlight: { max: 1, key: [] } }] }\n";
    behind.site.write("rules/limits.yaml", rules);
    assert_eq!(
        status(&gateway.admin, "POST", "/admin/v1/reload").await,
        200
    );
    let (user, seen) = (behind.site.user(), behind.upstream.seen().len());
    let under_way = tokio::spawn(async move { status(&user, "GET", SLOW).await });
    eventually("the request upstream", LIMIT, || async {
        (behind.upstream.seen().len() > seen)
            .then_some(())
            .ok_or(String::new())
    })
    .await;
    std::fs::create_dir_all(behind.site.path("no-lock/sluice.lock")).unwrap();
    change(&behind, "broken.yaml", "dataDir: data", "dataDir: no-lock");
    let _broken = gateway.successor_with(&behind.site.path("broken.yaml"));
    logged(gateway.process().unwrap(), "this process resumes serving").await;
    assert_eq!(status(&behind.site.user(), "GET", QUICK).await, 429);
    gateway.process().unwrap().signal(Signal::TERM);
    logged(gateway.process().unwrap(), "ending: ended").await;
    behind.slow.add_permits(1);
    assert_eq!(under_way.await.unwrap(), 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_that_is_not_found_takes_no_other_cluster_along() {
    let (behind, mut gateway) = serving("").await;
    let cluster = "apiVersion: sluice.io/v1alpha1\nkind: UpstreamCluster\nmetadata: { name: gone }\nspec:\n\
                   \x20 hosts: [a.test]\n  discovery: { dns: { url: 'https://gone.invalid:1' } }\n\
                   \x20 tls: { caFile: ../own.crt }\n  identity: { mode: passThrough }\n  clients: { anonymous: true }\n";
    behind.site.write("rules/gone.yaml", cluster);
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
async fn silent_strangers_keep_no_probe_out() {
    let (behind, gateway) = serving("").await;
    let operator = gateway.admin.http2().await.unwrap();
    let stranger = Client::new(behind.site.ports[1], &behind.site.own.ca, None);
    let mut silent = Vec::new();
    for _ in 0..300 {
        silent.push(
            tokio::time::timeout(LIMIT, stranger.connect_tls("h2"))
                .await
                .unwrap(),
        );
    }
    assert_eq!(status(&stranger, "GET", "/readyz").await, 200);
    assert_eq!(
        operator.send("GET", "/metrics", "").await.unwrap().status,
        200
    );
}
