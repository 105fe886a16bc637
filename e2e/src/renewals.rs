//! Polls a cluster's leases and nodes, to find the longest gaps between renewals and the nodes that
//! were ever not ready.
//!
//! A gap is the time between two polls that saw a new `renewTime`, which is also how
//! kube-controller-manager observes it. Polls are 250 ms apart.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio::task::JoinHandle;

use crate::client::{Client, Http2};

/// The pause between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The observed renewals of one lease.
#[derive(Clone, Copy, Debug, Default)]
pub struct Renewed {
    /// The number of renewals.
    pub count: usize,
    /// The longest gap between two renewals.
    pub apart_max: Duration,
}

/// The result of the polling.
#[derive(Debug, Default)]
pub struct Seen {
    /// Each lease by name, except the apiservers' identity leases.
    pub leases: BTreeMap<String, Renewed>,
    /// The names of nodes that were not ready, once for each poll that saw it.
    pub unready: Vec<String>,
}

impl Seen {
    /// The node leases, recognized by the prefix `node-`.
    #[must_use]
    pub fn of_nodes(&self) -> Vec<Renewed> {
        let nodes = self.leases.iter().filter(|(name, _)| is_node(name));
        nodes.map(|(_, renewed)| *renewed).collect()
    }

    /// The longest gap between two renewals of any node lease.
    #[must_use]
    pub fn nodes_apart_max(&self) -> Duration {
        let all = self.of_nodes();
        all.iter().map(|it| it.apart_max).max().unwrap_or_default()
    }

    /// All other leases, such as those for leader election.
    pub fn of_leaders(&self) -> impl Iterator<Item = (&str, Renewed)> {
        let others = self.leases.iter().filter(|(name, _)| !is_node(name));
        others.map(|(name, renewed)| (name.as_str(), *renewed))
    }
}

fn is_node(lease: &str) -> bool {
    lease.starts_with("node-")
}

/// Polls in the background until stopped.
pub struct Renewals {
    stop: Arc<AtomicBool>,
    task: JoinHandle<Seen>,
}

impl Renewals {
    /// Starts polling. `query` is added to the lists: with `resourceVersion=0` they come from the
    /// apiserver's cache, and so also work while its store is down.
    #[must_use]
    pub fn watch(client: &Client, query: &'static str) -> Renewals {
        let stop: Arc<AtomicBool> = Arc::default();
        let task = tokio::spawn(poll(client.clone(), query, Arc::clone(&stop)));
        Renewals { stop, task }
    }

    /// Stops polling, and returns the result.
    ///
    /// # Panics
    /// When the polling task panicked.
    pub async fn stop(self) -> Seen {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.expect("the polling task does not panic")
    }
}

async fn poll(client: Client, query: &'static str, stop: Arc<AtomicBool>) -> Seen {
    let connection = client.http2().await.expect("a connection");
    let mut last: BTreeMap<String, (String, Instant)> = BTreeMap::new();
    let mut seen = Seen::default();
    while !stop.load(Ordering::Relaxed) {
        let path = format!("/apis/coordination.k8s.io/v1/leases?{query}");
        for lease in items(&connection, &path).await {
            let name = text(&lease, "/metadata/name");
            // Apiservers on one host share an identity lease, and keep taking it from each other.
            if !name.starts_with("apiserver-") {
                seen.record(name, text(&lease, "/spec/renewTime"), &mut last);
            }
        }
        for node in items(&connection, &format!("/api/v1/nodes?{query}")).await {
            if !is_ready(&node) {
                seen.unready.push(text(&node, "/metadata/name"));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    seen
}

impl Seen {
    fn record(
        &mut self,
        name: String,
        renewed: String,
        last: &mut BTreeMap<String, (String, Instant)>,
    ) {
        let now = Instant::now();
        let before = last
            .entry(name.clone())
            .or_insert_with(|| (renewed.clone(), now));
        let entry = self.leases.entry(name).or_default();
        // The timestamps have one format, so they sort as text. An older one comes from a stale
        // cache.
        if renewed > before.0 {
            entry.count += 1;
            entry.apart_max = entry.apart_max.max(now - before.1);
            *before = (renewed, now);
        }
    }
}

fn is_ready(node: &Value) -> bool {
    let conditions = node.pointer("/status/conditions").and_then(Value::as_array);
    let mut all = conditions.into_iter().flatten();
    all.any(|one| text(one, "/type") == "Ready" && text(one, "/status") == "True")
}

fn text(value: &Value, pointer: &str) -> String {
    let text = value.pointer(pointer).and_then(Value::as_str);
    text.unwrap_or_default().to_owned()
}

/// The items of a list, or none if the request fails.
async fn items(connection: &Http2, path: &str) -> Vec<Value> {
    match connection.send("GET", path, "").await {
        Ok(response) if response.status == 200 => {
            let mut list = response.json();
            match list.get_mut("items").map(Value::take) {
                Some(Value::Array(items)) => items,
                _ => Vec::new(),
            }
        }
        _ => Vec::new(),
    }
}
