//! The incident runbook, on three replicas: a client that lists, watches or writes too much.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use serde_json::json;
use sluice_e2e::client::{Client, FullResponse, Http2};
use sluice_e2e::process::eventually;
use tokio::time::timeout;

use super::replicas::hosts::{APISERVER, Hosts};
use super::{AGENT, LIMIT, PODS, Reader, blocks, until_listed};

const WATCHER: &str = "system:serviceaccount:ops:watcher";
const WRITER: &str = "system:serviceaccount:ops:writer";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const STATE: &str = "/api/v1/namespaces/default/configmaps/sync-state";

pub(super) async fn follow(hosts: &mut Hosts) {
    hosts.reader.blocks = blocks("incident.md").into();
    stop_a_lister(hosts).await;
    stop_a_watcher_and_a_writer(hosts).await;
    hosts.reader.run("rules suggest", &[]);
    hosts
        .reader
        .expect("cat suggested.yaml", 0, &["kind: RateRules"]);
    hosts
        .reader
        .output("mv suggested.yaml site/rules; sluice push");
    assert_eq!(hosts.reader.blocks, [""; 0], "the test does not run these");
    let watcher = hosts.pki.authority.issue(WATCHER, &[], &[]);
    for n in 1..=3 {
        let watcher = Workload::connect(hosts.replica(n, &watcher)).await;
        let watches = join_all((0..11).map(|_| watcher.watch("podtemplates?watch=1"))).await;
        let rejected = watches.into_iter().find_map(Result::err).unwrap();
        assert!(rejected.contains("watcher/watches"), "{rejected}");
    }
}

async fn flood(client: Client) {
    let connection = client.http2().await.unwrap();
    let mut pace = tokio::time::interval(Duration::from_millis(25));
    // On a busy machine, one list at a time would be too few to stand out.
    futures_util::stream::poll_fn(|cx| pace.poll_tick(cx).map(Some))
        .for_each_concurrent(8, |_| async {
            connection.send("GET", PODS, "").await.unwrap();
        })
        .await;
}

/// Whether the runbook's first rule rejects some lists of a burst.
async fn is_limited(agent: &Client) -> bool {
    let connection = agent.http2().await.unwrap();
    let responses = join_all((0..40).map(|_| connection.send("GET", PODS, ""))).await;
    let mut bodies = responses.into_iter().map(|response| response.unwrap().body);
    bodies.any(|body| String::from_utf8_lossy(&body).contains("agent/pod-lists"))
}

async fn stop_a_lister(hosts: &mut Hosts) {
    let leaf = hosts.pki.authority.issue(AGENT, &[], &[]);
    let replicas = [1, 2, 3].map(|n| hosts.replica(n, &leaf));
    let agent = hosts.balanced(&leaf);
    let admin = hosts.balanced(&hosts.pki.admin);
    let flood = tokio::spawn(flood(agent.clone()));
    hosts.reader.run("SLUICE_KUBECONFIG", &[]);
    let status = hosts.reader.next("sluice status");
    hosts.until_prints(&status, "3 of 3").await;
    hosts
        .until_prints("sluice top", &format!("! {AGENT}"))
        .await;
    let reader = &mut hosts.reader;
    reader.run("sluice top", &["SENT/S", "list pods"]);
    // The test's clients have the apiserver's address, and the balancer passes it on.
    reader.run("sluice profile", &["Heaviest sources", APISERVER, PODS]);

    let tripped = reader.run("breaker trip", &["open"]);
    assert!(!tripped.contains("warning"), "{tripped}");
    until_listed(&agent, 429, "ask the platform team").await;
    assert_eq!(admin.once("GET", PODS, "").await.unwrap().status, 200);

    reader.run("sluice push", &["add rules/00-agent.yaml"]);
    reader.run("sluice explain", &["agent/pod-lists", "Verdict:    reject"]);
    reader.run("breaker ramp", &["LANE"]);
    assert!(reader.output("sluice breaker list").contains("ramp"));
    reader.run("breaker reset", &[]);
    assert_eq!(join_all(replicas.iter().map(is_limited)).await, [true; 3]);
    reader.run("rm ", &["delete rules/00-agent.yaml"]);
    assert_eq!(join_all(replicas.iter().map(is_limited)).await, [false; 3]);

    assert!(!flood.is_finished());
    flood.abort();
}

async fn stop_a_watcher_and_a_writer(hosts: &mut Hosts) {
    hosts.reader.output(&format!(
        "kubectl create clusterrole maps --verb='*' --resource=configmaps,podtemplates
         kubectl create clusterrolebinding maps --clusterrole=maps --user {WATCHER} --user {WRITER}"
    ));
    let connect = async |user| {
        let leaf = hosts.pki.authority.issue(user, &[], &[]);
        Workload::connect(hosts.balanced(&leaf)).await
    };
    let watcher = connect(WATCHER).await;
    let writer = connect(WRITER).await;
    let map = json!({"metadata": {"name": "sync-state"}, "data": {"x": "x".repeat(200_000)}});
    eventually("the role to apply", LIMIT, || async {
        let status = writer.send("POST", MAPS, map.to_string()).await.status;
        (status == 201).then_some(()).ok_or(status.to_string())
    })
    .await;
    stop_the_watcher(&mut hosts.reader, &watcher, &writer).await;
    stop_the_writer(&mut hosts.reader, &writer, &watcher).await;
}

struct Workload {
    client: Client,
    connection: Http2,
}

impl Workload {
    async fn connect(client: Client) -> Self {
        let connection = client.http2().await.unwrap();
        Workload { client, connection }
    }

    async fn send(&self, method: &str, path: &str, body: String) -> FullResponse {
        self.connection.send(method, path, body).await.unwrap()
    }

    /// A small patch, which stores the whole object.
    async fn patch(&self, number: u32) -> FullResponse {
        let patch = json!({"data": {"n": number.to_string()}});
        self.send("PATCH", STATE, patch.to_string()).await
    }

    /// Opens a watch, or returns why it was rejected.
    async fn watch(&self, target: &str) -> Result<Incoming, String> {
        let request = self.client.request("GET", &format!("/api/v1/{target}"));
        let response = self
            .connection
            .open(request.body(Full::default()).unwrap())
            .await
            .unwrap();
        if response.status() == 200 {
            return Ok(response.into_body());
        }
        let body = response.into_body().collect().await.unwrap().to_bytes();
        Err(String::from_utf8_lossy(&body).into_owned())
    }
}

async fn stop_the_watcher(reader: &mut Reader, watcher: &Workload, other: &Workload) {
    // The cache has the first resource, and not the second.
    let cached = "configmaps?watch=1&resourceVersion=0";
    let forwarded = "podtemplates?watch=1";
    let mut reading = Vec::new();
    for target in [cached, forwarded].repeat(10) {
        reading.push(tokio::spawn(watcher.watch(target).await.unwrap().collect()));
    }
    let spared = tokio::spawn(other.watch(forwarded).await.unwrap().collect());
    reader
        .until("sluice top", |top| top.contains(WATCHER))
        .await;
    reader.run("sluice profile", &["configmaps"]);
    assert!(reading.iter().all(|watch| !watch.is_finished()));

    reader.run("--close-watches", &["close-watches"]);
    for watch in reading {
        let events = timeout(LIMIT, watch)
            .await
            .unwrap()
            .unwrap()
            .unwrap()
            .to_bytes();
        assert!(
            events.is_empty() || events.ends_with(b"}\n"),
            "an event was cut"
        );
    }
    assert!(
        watcher
            .watch(cached)
            .await
            .unwrap_err()
            .contains("too many watches")
    );

    reader.run("longRunning", &["runs rules"]);
    let mut open = Vec::new();
    for _ in 0..10 {
        open.push(watcher.watch(forwarded).await.unwrap());
    }
    assert!(
        watcher
            .watch(forwarded)
            .await
            .unwrap_err()
            .contains("watcher/watches")
    );
    assert!(!spared.is_finished());
    spared.abort();
}

async fn stop_the_writer(reader: &mut Reader, writer: &Workload, other: &Workload) {
    for number in 0..10 {
        assert_eq!(writer.patch(number).await.status, 200);
    }
    let names_both = |top: &str| top.contains(WRITER) && top.contains("sync-state");
    reader.until("sluice top", names_both).await;
    reader.run("sluice profile", &["configmaps"]);
    reader.run("breaker trip", &[]);
    assert_eq!(writer.patch(10).await.status, 429);

    reader.run("storedBytes", &["runs rules"]);
    let mut number = 11;
    let rejected = loop {
        let response = writer.patch(number).await;
        number += 1;
        if response.status != 200 || number > 100 {
            break String::from_utf8_lossy(&response.body).into_owned();
        }
    };
    assert!(number > 16, "the burst holds five writes");
    assert!(rejected.contains("writer/stored admits 10240 stored bytes"));
    assert_eq!(other.patch(0).await.status, 200);
    assert_eq!(
        writer.send("DELETE", STATE, String::new()).await.status,
        200
    );

    let explained = reader.output(&format!("sluice explain --user {WRITER} PATCH {STATE}"));
    assert!(explained.contains("stored bytes"), "{explained}");
    let simulate = "cat hosts/*/site/state/audit.log >all.log
        sluice rules simulate site/rules --audit all.log";
    reader
        .until(simulate, |result| result.contains("writer/stored"))
        .await;
}
