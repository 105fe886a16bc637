//! Many client-go reflectors (`clients/herd`) watch a real kube-apiserver through the gateway,
//! while the gateway or the apiservers restart.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::json;
use sluice_e2e::apiserver::Apiserver;
use sluice_e2e::etcd::Etcd;
use sluice_e2e::kubectl::Credential;
use sluice_e2e::parts::Parts;
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::stack::{Stack, StackOptions, Store};
use sluice_e2e::threshold::at_most;

use crate::rig::{TIMEOUT, benchmark, smoke_or_full};
use crate::rolling::GRACEFUL;
use crate::storms::{OBJECTS, fill};

const PARTS: [&str; 4] = ["herd", "kube-apiserver", "kubectl", "etcd"];

/// An apiserver sends a bookmark every minute, and the next one may still have an older version.
const BOOKMARK_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Debug)]
enum Restart {
    Handover,
    Drain,
    Kill,
}

/// Every informer resumes its watch, so the apiserver serves no further list.
#[tokio::test(flavor = "multi_thread")]
async fn informers_do_not_relist_after_a_gateway_restart() {
    let parts = Parts::require(&PARTS);
    let home = tempfile::tempdir().unwrap();
    let size = smoke_or_full(30, 5_000);
    let (_etcd, mut stack, herd) = start_with_informers(&parts, home.path(), 1, size).await;
    let before = lists(&stack).await;
    for restart in [Restart::Handover, Restart::Drain, Restart::Kill] {
        let started = Instant::now();
        match restart {
            Restart::Handover => stack.gateway.hand_over(TIMEOUT).await,
            Restart::Drain => {
                stack.stop_gateway(TIMEOUT);
                stack.gateway.start();
            }
            Restart::Kill => stack.kill_and_restart_gateway(),
        }
        wait_for_sync(&stack, &herd, &format!("{restart:?}").to_lowercase()).await;
        let took = started.elapsed();
        let lists = lists(&stack).await - before;
        let peak = stack.gateway.process().unwrap().usage().resident_max >> 20;
        println!("{restart:?}: {size} synced after {took:?}, {lists} relists, peak {peak} MiB");
        assert_eq!(lists, 0.0, "{}", herd.log_tail(40));
        at_most("peak MiB", peak, 1024);
        benchmark("all informers synced", took, 60_000);
    }
}

/// The watched resource gets no writes, so only bookmarks give the informers a resourceVersion that
/// a restarted apiserver accepts. The last apiserver stays down, so that all informers must resume
/// on a restarted one.
#[tokio::test(flavor = "multi_thread")]
async fn informers_of_an_idle_resource_survive_apiserver_restarts() {
    let parts = Parts::require(&PARTS);
    let home = tempfile::tempdir().unwrap();
    let size = smoke_or_full(100, 1_000);
    let (_etcd, mut stack, herd) =
        start_with_informers(&parts, home.path(), smoke_or_full(2, 3), size).await;
    let last = stack.apiservers.len() - 1;
    for (index, apiserver) in stack.apiservers.iter_mut().enumerate() {
        let process = apiserver.process().unwrap();
        process.signal(if index == 1 {
            Signal::KILL
        } else {
            Signal::TERM
        });
        tokio::task::block_in_place(|| process.wait_exit(TIMEOUT));
        if index < last {
            apiserver.start();
            apiserver.ready().await;
            wait_for_bookmarks(&herd, apiserver).await;
        }
    }
    wait_for_sync(&stack, &herd, "last").await;
    let relists = std::fs::read_to_string(&herd.log)
        .unwrap()
        .matches("lists again")
        .count();
    println!("{relists} relists by {size} informers");
    assert!(relists * 100 <= size, "{}", herd.log_tail(20));
}

/// Waits until every informer has a resourceVersion from after this apiserver's start.
async fn wait_for_bookmarks(herd: &Process, apiserver: &Apiserver) {
    let path = format!("{OBJECTS}?limit=1");
    let list = apiserver
        .direct
        .once("GET", &path, "")
        .await
        .unwrap()
        .json();
    let current = list["metadata"]["resourceVersion"].as_str().unwrap();
    let current: u64 = current.parse().unwrap();
    eventually("bookmarks", BOOKMARK_TIMEOUT, || async {
        let log = std::fs::read_to_string(&herd.log).unwrap();
        let version = |line: &str| line.strip_prefix("all reached ")?.parse().ok();
        let reached: Option<u64> = log.lines().filter_map(version).max();
        (reached >= Some(current))
            .then_some(())
            .ok_or(format!("at {reached:?} of {current}"))
    })
    .await;
}

/// Starts a cluster and `size` informers, and waits until they have synced.
async fn start_with_informers(
    parts: &Parts,
    home: &Path,
    apiservers: usize,
    size: usize,
) -> (Etcd, Stack, Process) {
    let etcd = Etcd::start(parts, home).await;
    let options = StackOptions {
        store: Store::Etcd(etcd.url.clone()),
        apiservers,
        apiserver_flags: GRACEFUL,
        ..StackOptions::default()
    };
    let mut stack = Stack::new(parts, home, &options);
    stack.start().await;
    create_configmap(&stack, "first").await;
    fill(&stack.admin()).await;
    let config = stack
        .kubectl(parts, "admin", &Credential::Certificate(&stack.pki.admin))
        .config;
    let mut command = Command::new(parts.path("herd"));
    command
        .arg(format!("-kubeconfig={}", config.display()))
        .arg(format!("-size={size}"));
    let herd = Process::start("herd", home, &mut command);
    wait_for_line(&herd, "started").await;
    wait_for_sync(&stack, &herd, "begun").await;
    (etcd, stack, herd)
}

/// The apiserver's count of namespaced ConfigMap lists.
async fn lists(stack: &Stack) -> f64 {
    let labels = [
        r#"verb="LIST""#,
        r#"resource="configmaps""#,
        r#"scope="namespace""#,
    ];
    stack.apiservers[0]
        .counter("apiserver_request_total", &labels)
        .await
}

/// Creates an object and waits until every informer has seen it.
async fn wait_for_sync(stack: &Stack, herd: &Process, name: &str) {
    create_configmap(stack, name).await;
    wait_for_line(herd, &format!("all saw {name}")).await;
}

/// Creates a ConfigMap, retrying until the gateway is up and the namespace exists.
async fn create_configmap(stack: &Stack, name: &str) {
    let object = json!({"metadata": {"name": name}}).to_string();
    eventually("an object to be created", TIMEOUT, || async {
        let created = stack.admin().once("POST", OBJECTS, object.clone()).await;
        let status = created.map_err(|error| error.to_string())?.status;
        (status == 201).then_some(()).ok_or(status.to_string())
    })
    .await;
}

async fn wait_for_line(herd: &Process, line: &str) {
    eventually(line, TIMEOUT, || async {
        let all = std::fs::read_to_string(&herd.log).unwrap();
        all.lines()
            .any(|it| it == line)
            .then_some(())
            .ok_or_else(|| herd.log_tail(20))
    })
    .await;
}
