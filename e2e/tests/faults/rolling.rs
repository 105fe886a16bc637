//! Real kube-apiservers restarted one after the other.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::Value;
use sluice_e2e::client::Client;
use sluice_e2e::etcd::Etcd;
use sluice_e2e::lines::Lines;
use sluice_e2e::load::{Load, pace};
use sluice_e2e::parts::Parts;
use sluice_e2e::stack::{Stack, StackOptions, Store};
use tokio::task::{JoinHandle, JoinSet};

use crate::rig::smoke_or_full;

const OBJECTS: &str = "/api/v1/namespaces/default/configmaps";

/// Gives the gateway's probes time to see that the apiserver is shutting down.
pub(crate) const GRACEFUL: &[&str] = &[
    "--shutdown-delay-duration=3s",
    "--shutdown-watch-termination-grace-period=5s",
];

/// How often a watcher resumed, and how often an ERROR event would have forced a relist.
#[derive(Debug, Default)]
struct WatchStats {
    resumed: usize,
    relisted: usize,
}

/// Watches, resuming as needed, until it sees an object named `last`. Every earlier object must
/// arrive exactly once and in order.
async fn watch(client: Client, mut version: u64, count: Arc<AtomicUsize>) -> WatchStats {
    let mut seen = WatchStats::default();
    let mut created = 0;
    loop {
        let path = format!("{OBJECTS}?watch=1&resourceVersion={version}");
        let Ok(mut lines) = Lines::open(&client, &path).await else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        while let Ok(Some(line)) = lines.next().await {
            let event: Value = serde_json::from_str(&line).unwrap();
            if event["type"] == "ERROR" {
                seen.relisted += 1;
                break;
            }
            let meta = &event["object"]["metadata"];
            let next: u64 = meta["resourceVersion"].as_str().unwrap().parse().unwrap();
            assert!(next > version, "{next} after {version}");
            version = next;
            let name = meta["name"].as_str().unwrap();
            if name == "last" {
                assert_eq!(
                    created,
                    count.load(Ordering::Relaxed),
                    "every object was seen"
                );
                return seen;
            }
            created += usize::from(name.starts_with("made-"));
        }
        seen.resumed += 1;
    }
}

/// Creates objects one at a time, and records the statuses of writes with an unknown outcome.
struct Creator {
    stop: Arc<AtomicBool>,
    task: JoinHandle<(usize, Vec<u16>)>,
}

impl Creator {
    fn start(client: Client, how: &'static str) -> Creator {
        let stop = Arc::<AtomicBool>::default();
        let stopped = Arc::clone(&stop);
        let task = tokio::spawn(async move {
            let connection = client.http2().await.unwrap();
            let mut created = 0;
            let mut unknown = Vec::new();
            for number in 0.. {
                if stopped.load(Ordering::Relaxed) {
                    break;
                }
                pace().await;
                let name = format!("made-{how}-{number}");
                let object = serde_json::json!({
                    "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name},
                });
                let response = connection
                    .send("POST", OBJECTS, object.to_string())
                    .await
                    .unwrap();
                match response.status.as_u16() {
                    201 => created += 1,
                    status => {
                        assert!(
                            [503, 504].contains(&status),
                            "{status}: {}",
                            response.json()
                        );
                        unknown.push(status);
                    }
                }
            }
            (created, unknown)
        });
        Creator { stop, task }
    }

    async fn end(self) -> (usize, Vec<u16>) {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap()
    }
}

/// Restarts are graceful first, then by SIGKILL. No read fails, only writes in flight during a kill
/// fail (with 503 or 504), and watches resume without a gap.
#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_fails_no_read_and_loses_no_event() {
    let parts = Parts::require(&["kube-apiserver", "etcd"]);
    let dir = tempfile::tempdir().unwrap();
    let etcd = Etcd::start(&parts, dir.path()).await;
    let options = StackOptions {
        store: Store::Etcd(etcd.url.clone()),
        apiservers: smoke_or_full(2, 3),
        apiserver_flags: GRACEFUL,
        ..StackOptions::default()
    };
    let mut stack = Stack::new(&parts, dir.path(), &options);
    stack.start().await;
    let listed = stack.admin().once("GET", OBJECTS, "").await.unwrap().json();
    let version = listed["metadata"]["resourceVersion"].as_str().unwrap();
    let version: u64 = version.parse().unwrap();
    let count = Arc::new(AtomicUsize::new(0));
    let mut watchers = JoinSet::new();
    for _ in 0..smoke_or_full(6, 20) {
        watchers.spawn(watch(stack.admin(), version, Arc::clone(&count)));
    }
    let reads = Load::start(&stack.admin(), &format!("{OBJECTS}?limit=1")).paced();
    reads.more(50).await;

    let creator = Creator::start(stack.admin(), "gracefully");
    for apiserver in &mut stack.apiservers {
        let process = apiserver.process().unwrap();
        process.signal(rustix::process::Signal::TERM);
        let process = apiserver.process().unwrap();
        tokio::task::block_in_place(|| process.wait_exit(Duration::from_secs(120)));
        apiserver.start();
        apiserver.ready().await;
        reads.more(50).await;
    }
    let (graceful, lost) = creator.end().await;
    println!("graceful: {graceful} writes, others: {lost:?}");
    assert_eq!(lost, [0_u16; 0], "no write fails in a graceful restart");

    let creator = Creator::start(stack.admin(), "hard");
    for apiserver in &mut stack.apiservers {
        apiserver.kill();
        reads.more(100).await;
        apiserver.start();
        apiserver.ready().await;
        reads.more(50).await;
    }
    let (hard, lost) = creator.end().await;
    println!("hard: {hard} writes, others: {lost:?}");
    // Each core has its own connection, and can lose one write before it notices a kill.
    let cores = std::thread::available_parallelism().unwrap().get();
    assert!(lost.len() <= stack.apiservers.len() * cores, "{lost:?}");
    reads.end("reads while apiservers are restarted").await;

    // A write with an unknown outcome may have been applied, so count the objects that exist.
    let listed = stack.admin().once("GET", OBJECTS, "").await.unwrap().json();
    let items = listed["items"].as_array().unwrap().iter();
    let names = items.map(|item| item["metadata"]["name"].as_str().unwrap());
    let existing = names.filter(|name| name.starts_with("made-")).count();
    println!("{existing} objects exist");
    count.store(existing, Ordering::Relaxed);
    let last = serde_json::json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "last"},
    });
    let created = stack
        .admin()
        .once("POST", OBJECTS, last.to_string())
        .await
        .unwrap();
    assert_eq!(created.status, 201);
    let seen = watchers.join_all().await;
    let resumed: usize = seen.iter().map(|seen| seen.resumed).sum();
    let relisted: usize = seen.iter().map(|seen| seen.relisted).sum();
    println!("the watches resumed {resumed} times, relisted {relisted}");
    assert!(resumed > 0 && relisted * 100 <= resumed, "{seen:?}");
}
