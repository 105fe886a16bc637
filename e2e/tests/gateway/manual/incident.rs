//! The runbook's sections on a client that watches too much, and one that writes too much.

use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use serde_json::json;
use sluice_e2e::apiserver::ClusterPki;
use sluice_e2e::client::{Client, FullResponse, Http2};
use sluice_e2e::process::eventually;
use tokio::time::timeout;

use super::{LIMIT, Reader};

const WATCHER: &str = "system:serviceaccount:ops:watcher";
const WRITER: &str = "system:serviceaccount:ops:writer";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const STATE: &str = "/api/v1/namespaces/default/configmaps/sync-state";

pub(super) async fn stop_a_watcher_and_a_writer(reader: &mut Reader, pki: &ClusterPki, port: u16) {
    reader.output(&format!(
        "kubectl create clusterrole maps --verb='*' --resource=configmaps,podtemplates
         kubectl create clusterrolebinding maps --clusterrole=maps --user {WATCHER} --user {WRITER}"
    ));
    let connect = async |user| {
        let leaf = pki.authority.issue(user, &[], &[]);
        let client = Client::new(port, &pki.authority.ca, Some(&leaf));
        let connection = client.http2().await.unwrap();
        Workload { client, connection }
    };
    let (watcher, writer) = (connect(WATCHER).await, connect(WRITER).await);
    let map = json!({"metadata": {"name": "sync-state"}, "data": {"x": "x".repeat(200_000)}});
    eventually("the role to apply", LIMIT, || async {
        let status = writer.send("POST", MAPS, map.to_string()).await.status;
        (status == 201).then_some(()).ok_or(status.to_string())
    })
    .await;
    stop_the_watcher(reader, &watcher, &writer).await;
    stop_the_writer(reader, &writer, &watcher).await;
}

struct Workload {
    client: Client,
    connection: Http2,
}

impl Workload {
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
    let (cached, forwarded) = (
        "configmaps?watch=1&resourceVersion=0",
        "podtemplates?watch=1",
    );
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

    reader.run("longRunning", &["is active"]);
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

    reader.run("storedBytes", &["is active"]);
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
    let simulate = "sluice rules simulate site/rules --audit site/state/audit.log";
    reader
        .until(simulate, |result| result.contains("writer/stored"))
        .await;
}
