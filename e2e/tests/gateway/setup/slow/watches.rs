//! Watches of Services that start while the cluster is slow.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use sluice_e2e::client::Client;
use sluice_e2e::lines::Lines;
use sluice_e2e::process::eventually;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::super::nodes::LIMIT;
use super::dependencies::SlowCluster;

const SERVICES: &str = "/api/v1/namespaces/default/services";

/// Each task returns the first event of its watch.
pub(super) struct Watches(JoinSet<Value>);

/// The path of a watch that starts at the cache's current version.
pub(super) async fn path(cluster: &SlowCluster) -> String {
    let plane = &cluster.plane;
    let admin = plane.client(cluster.site.port, Some(&plane.admin));
    let list = format!("{SERVICES}?resourceVersion=0");
    let list = eventually("a cached list", LIMIT, || async {
        let response = admin.once("GET", &list, "").await.unwrap();
        let is_cached = response.status == 200 && response.headers.contains_key("x-sluice-origin");
        is_cached
            .then(|| response.json())
            .ok_or(format!("{response:?}"))
    })
    .await;
    let version = list["metadata"]["resourceVersion"].as_str().unwrap();
    format!("{SERVICES}?watch=1&allowWatchBookmarks=true&resourceVersion={version}")
}

impl Watches {
    pub(super) async fn open(clients: Vec<Client>, path: &str) -> Watches {
        let opened = join_all(clients.iter().map(|client| Lines::open(client, path))).await;
        let watches = clients.into_iter().zip(opened);
        let tasks =
            watches.map(|(client, lines)| first_event(client, path.to_owned(), lines.unwrap()));
        Watches(tasks.collect())
    }

    /// Waits until the apiserver has none of them, and checks that all still get events.
    pub(super) async fn end_up_in_the_cache(self, cluster: &SlowCluster, name: &str) {
        let apiserver = &cluster.plane.apiserver;
        // The cache's feed watches all namespaces.
        let labels = [r#"resource="services""#, r#"scope="namespace""#];
        eventually("the cache to take the watches", LIMIT, || async {
            let open = apiserver
                .counter("apiserver_longrunning_requests", &labels)
                .await;
            (open == 0.0)
                .then_some(())
                .ok_or(format!("the apiserver has {open}"))
        })
        .await;
        let service = json!({"metadata": {"name": name}, "spec": {"clusterIP": "None"}});
        let created = apiserver
            .direct
            .once("POST", SERVICES, service.to_string())
            .await;
        assert_eq!(created.unwrap().status, 201);
        for event in timeout(LIMIT, self.0.join_all()).await.unwrap() {
            assert_eq!(event["object"]["metadata"]["name"], name, "{event}");
        }
    }
}

/// Like an informer, it resumes a watch that ends.
async fn first_event(client: Client, path: String, mut lines: Lines) -> Value {
    loop {
        // A watch may be quiet for longer than `Lines` waits.
        let Ok(line) = timeout(Duration::from_secs(30), lines.next()).await else {
            continue;
        };
        let Some(line) = line.unwrap() else {
            lines = Lines::open(&client, &path).await.unwrap();
            continue;
        };
        let event: Value = serde_json::from_str(&line).unwrap();
        if event["type"] != "BOOKMARK" {
            return event;
        }
    }
}
