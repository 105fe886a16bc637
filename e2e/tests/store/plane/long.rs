//! The long tests: minutes of kills, an upgrade over three minor versions, and many nodes.
//! `SLUICE_PLANE_SECONDS` sets the length of each.

use std::time::{Duration, Instant};

use serde_json::json;
use sluice_e2e::client::Client;
use sluice_e2e::parts::Parts;
use sluice_e2e::plane::{ControlPlane, ControlPlaneOptions, PARTS};
use sluice_e2e::process::eventually;
use sluice_e2e::renewals::{Renewals, Seen};
use sluice_e2e::workload::{informer, make, wait_for_informer, written};

use super::faults::{WRITES, cache_initializations, leaders};
use super::work::{nodes_become_ready, running};
use super::{Clock, LIMIT, lists, options, parts, storage, work};

const BETWEEN_KILLS: Duration = Duration::from_secs(20);
/// The Kubernetes default. A leader steps down if it cannot renew for 4/5 of this.
const LEASE: Duration = Duration::from_secs(15);
/// A node is lost when its lease was not renewed for this long.
const NODE_LEASE: Duration = Duration::from_secs(40);
/// Lists from an apiserver's watch cache, which work while the store is down.
const CACHED: &str = "resourceVersion=0";
/// Each apiserver compares its caches with the store every 5 to 7.5 minutes.
const CHECKED_AFTER: Duration = Duration::from_mins(10);
/// Oldest first, one minor version apart. `SLUICE_PLANE_UPGRADE` overrides this.
const VERSIONS: &str = "1.35.4 1.36.2 1.37.2";
/// The duration of each test.
fn length() -> Duration {
    let text = std::env::var("SLUICE_PLANE_SECONDS").unwrap_or_else(|_| "180".to_owned());
    Duration::from_secs(text.parse().expect("a number of seconds"))
}

/// Production settings: events last an hour, and history five minutes.
fn production_options() -> ControlPlaneOptions {
    ControlPlaneOptions {
        apiserver_flags: Vec::new(),
        lease: LEASE,
        ..options()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make conformance PART=plane"]
async fn leases_survive_a_store_kill_every_20_seconds() {
    let length = length();
    let parts = parts(&[]);
    let home = tempfile::tempdir().unwrap();
    let mut plane = ControlPlane::new(&parts, home.path(), &production_options());
    plane.start().await;
    nodes_become_ready(&plane, 20).await;
    work::deployments_roll(&plane).await;
    let before = (leaders(&plane).await, cache_initializations(&plane).await);
    let watched = Renewals::watch(&plane.apiservers[1].direct, CACHED);
    let started = Instant::now();
    let mut kills = 0;
    let mut longest = Duration::ZERO;
    while started.elapsed() < length {
        let killed = Instant::now();
        plane.kill_store().await;
        kills += 1;
        wait_for_write(&plane.apiservers[0].direct, kills).await;
        let without = killed.elapsed();
        longest = longest.max(without);
        let image = format!("web=web:{}", kills + 2);
        plane.kubectl[0].ok(&["set", "image", "deployment/web", &image]);
        running(&plane, &format!("web:{}", kills + 2), 7).await;
        tokio::time::sleep(BETWEEN_KILLS.saturating_sub(killed.elapsed())).await;
    }
    let seen = watched.stop().await;
    println!(
        "{kills} kills in {:?}, writes accepted again after at most {longest:?}",
        started.elapsed()
    );
    for (lease, renewed) in seen.of_leaders() {
        println!("{lease}: {renewed:?}");
        let worst = renewed.apart_max;
        assert!(renewed.count > 10 && worst < LEASE * 4 / 5, "{lease}");
    }
    assert_nodes_stayed_ready(&seen);
    let after = (leaders(&plane).await, cache_initializations(&plane).await);
    assert_eq!(before, after, "leaders, and times the caches were filled");
    assert_consistency_checks_pass(&plane, length).await;
    assert_eq!(
        plane.ended(),
        Vec::<String>::new(),
        "components that exited"
    );
    storage::logs_are_clean(&plane);
}

/// Asserts that no node's lease expired, and that every node stayed ready.
fn assert_nodes_stayed_ready(seen: &Seen) {
    let count = seen.of_nodes().len();
    let worst = seen.nodes_apart_max();
    println!("{count} nodes' leases: at most {worst:?} apart");
    assert!(count > 0 && worst < NODE_LEASE, "a node's lease: {worst:?}");
    assert_eq!(
        seen.unready,
        Vec::<String>::new(),
        "nodes that were not ready"
    );
}

/// Waits until a write succeeds.
async fn wait_for_write(client: &Client, n: usize) {
    let path = "/api/v1/namespaces/default/configmaps";
    eventually("a write after the kill", LIMIT, || async {
        let object = json!({"metadata": {"generateName": format!("kill-{n}-")}}).to_string();
        let response = client.once("POST", path, object).await;
        let status = response.map_err(|e| e.to_string())?.status;
        (status == 201).then_some(()).ok_or(status.to_string())
    })
    .await;
}

async fn assert_consistency_checks_pass(plane: &ControlPlane, length: Duration) {
    for apiserver in &plane.apiservers {
        let metric = "apiserver_storage_consistency_checks_total";
        let good = apiserver.counter(metric, &["success"]).await;
        let bad = apiserver.counter(metric, &["failure"]).await;
        println!("consistency checks by an apiserver: {good} passed, {bad} failed");
        assert_eq!(bad, 0.0);
        assert!(
            good > 0.0 || length < CHECKED_AFTER,
            "no check in {length:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make conformance PART=plane"]
async fn apiservers_are_upgraded_one_by_one_on_the_same_data() {
    let own = [
        "kube-apiserver",
        "kube-controller-manager",
        "kube-scheduler",
    ];
    let versions = std::env::var("SLUICE_PLANE_UPGRADE").unwrap_or(VERSIONS.to_owned());
    let versions: Vec<&str> = versions.split_whitespace().collect();
    let mut all = Vec::new();
    for version in &versions {
        let rest = Parts::require(&[&PARTS[..], &["informer"]].concat());
        let of = Parts::require_kubernetes(version, &own);
        all.push(rest.with(of));
    }
    let home = tempfile::tempdir().unwrap();
    let mut plane = ControlPlane::new(&all[0], home.path(), &production_options());
    let mut clock = Clock::start();
    plane.start().await;
    work::nodes_become_ready(&plane, 3).await;
    work::deployments_roll(&plane).await;
    work::create_custom_resources(&plane).await;
    let gadgets = gadgets(&plane);
    check(&plane, versions[0]).await;
    clock.lap(versions[0]);
    for (version, parts) in versions.iter().zip(&all).skip(1) {
        upgrade(&mut plane, parts, version).await;
        check(&plane, version).await;
        assert_eq!(
            self::gadgets(&plane),
            gadgets,
            "objects from before the upgrade"
        );
        clock.lap(version);
    }
    work::delete_custom_resources(&plane).await;
    work::namespace_deletion_removes_its_objects(&plane).await;
    storage::logs_are_clean(&plane);
}

/// The objects created on the first version, as the second apiserver returns them.
fn gadgets(plane: &ControlPlane) -> String {
    let path =
        "-o=jsonpath={range .items[*]}{.metadata.name} {.metadata.uid} {.spec.size}{\"\\n\"}{end}";
    let gadgets = plane.kubectl[1].ok(&["get", "gadgets", path]);
    assert_eq!(gadgets.lines().count(), 20, "{gadgets}");
    gadgets
}

/// Upgrades the apiservers one at a time, and then the components that must not be newer than them.
/// Informers resume on the upgraded apiserver and miss no event.
async fn upgrade(plane: &mut ControlPlane, parts: &Parts, version: &str) {
    for (n, streams) in (0..plane.apiservers.len()).zip(["true", "false"]) {
        let space = format!("upgraded-{n}-to-{}", version.replace('.', "-"));
        plane.kubectl[n].ok(&["create", "namespace", &space]);
        let config = &plane.kubectl[n].config;
        let mut client = informer(parts, &plane.dir, config, &space, streams, WRITES);
        written(&client, 100).await;
        plane.apiservers[n].terminate();
        plane.apiservers[n].change_version(parts);
        plane.apiservers[n].start();
        plane.apiservers[n].ready().await;
        // With mixed versions, each apiserver immediately sees the other's writes.
        let object = json!({"metadata": {"generateName": "beside-"}});
        let path = "/api/v1/namespaces/default/configmaps";
        let created = make(&plane.apiservers[n].direct, path, &object).await;
        let path = format!("{path}/{}", created["metadata"]["name"].as_str().unwrap());
        let other = &plane.apiservers[1 - n].direct;
        assert_eq!(other.once("GET", &path, "").await.unwrap().json(), created);
        println!("informers: {:?}", wait_for_informer(&mut client));
    }
    for component in plane.managers.iter_mut().chain([&mut plane.scheduler]) {
        component.kill();
        component.change_version(parts);
        component.start();
    }
}

async fn check(plane: &ControlPlane, version: &str) {
    for apiserver in &plane.apiservers {
        let response = apiserver.direct.once("GET", "/version", "").await.unwrap();
        assert_eq!(response.json()["gitVersion"], format!("v{version}"));
    }
    lists::lists_are_consistent_and_from_the_cache(plane).await;
    lists::lists_are_streamed(plane).await;
    let image = format!("web:{version}");
    plane.kubectl[1].ok(&["set", "image", "deployment/web", &format!("web={image}")]);
    running(plane, &image, 7).await;
    storage::range_stream_is_used_by_version(plane).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make conformance PART=plane"]
async fn store_memory_stays_bounded_with_many_nodes() {
    let length = length();
    let parts = parts(&[]);
    let nodes = std::env::var("SLUICE_PLANE_NODES").map_or(500, |n| n.parse().unwrap());
    let home = tempfile::tempdir().unwrap();
    let mut options = production_options();
    options.managers = 1;
    let mut plane = ControlPlane::new(&parts, home.path(), &options);
    let mut clock = Clock::start();
    plane.start().await;
    nodes_become_ready(&plane, nodes).await;
    clock.lap(&format!("{nodes} nodes are ready"));
    let replicas = format!("--replicas={}", nodes * 2);
    plane.kubectl[0].ok(&["create", "deployment", "web", "--image=web:1", &replicas]);
    running(&plane, "web:1", nodes * 2).await;
    clock.lap(&format!("{} pods run", nodes * 2));
    let watched = Renewals::watch(&plane.apiservers[1].direct, CACHED);
    let started = Instant::now();
    let mut before = sample(&plane).await;
    while started.elapsed() < length {
        tokio::time::sleep(Duration::from_secs(20)).await;
        before = report(&plane, before).await;
    }
    assert_nodes_stayed_ready(&watched.stop().await);
    let peak = plane.store.process.as_ref().unwrap().usage().resident_max;
    assert!(peak < MEMORY_MAX, "the store took {} MiB", peak >> 20);
    assert_eq!(
        plane.ended(),
        Vec::<String>::new(),
        "components that exited"
    );
    storage::logs_are_clean(&plane);
}

/// A store of 500 nodes and 1000 pods with five minutes of lease renewals: some 40 MB of values.
const MEMORY_MAX: u64 = 512 << 20;

/// The time of a sample, the store's revision, and its CPU time.
type Sample = (Instant, f64, Duration);

async fn sample(plane: &ControlPlane) -> Sample {
    let revision = plane
        .store_metric("etcd_debugging_mvcc_current_revision")
        .await;
    let usage = plane.store.process.as_ref().unwrap().usage();
    (Instant::now(), revision, usage.cpu)
}

async fn report(plane: &ControlPlane, before: Sample) -> Sample {
    let now = sample(plane).await;
    let seconds = (now.0 - before.0).as_secs_f64();
    let usage = plane.store.process.as_ref().unwrap().usage();
    println!(
        "store: {:.0} revisions/s, {:.1} % of a core, {} MiB (at most {})",
        (now.1 - before.1) / seconds,
        (now.2 - before.2).as_secs_f64() / seconds * 100.0,
        usage.resident >> 20,
        usage.resident_max >> 20,
    );
    now
}
