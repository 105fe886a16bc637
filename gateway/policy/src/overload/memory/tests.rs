//! Single writes through the public interface. `loads` tests both rules against a `model`.

mod limits;
mod loads;
mod model;

use std::io;
use std::net::Ipv4Addr;

use http::Method;
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;

use super::budget::WAITING_MAX;
use super::load::Write;
use super::*;
use crate::overload::etcd::WRITERS_MAX;
use crate::overload::{Caller, ControlPlaneLimits, Settings};
use crate::test_request as request;

const MB: u64 = 1_000_000;
const LIMIT: u64 = 3460 * MB;
const NEARLY_FULL: u64 = LIMIT / 10 * 9 - 400 * MB;
const MAX_WAIT: Duration = Duration::from_secs(10);
const ENDPOINT: &str = "https://a";
const WORKFLOWS: &str = "workflows.example.com";
const WORKFLOW: &str = "/apis/example.com/v1/namespaces/a/workflows/b";

fn limits(limit: MemoryLimit) -> ControlPlaneLimits {
    ControlPlaneLimits {
        memory: [(ENDPOINT.into(), limit)].into(),
        ..ControlPlaneLimits::default()
    }
}

/// The ring of workflows has 100 places.
fn read_ring(overload: &Overload, endpoint: &str, used: u64, received: u64) {
    let _ = overload.start_memory_readings(Some(endpoint), clock::now());
    let reading = MemoryReading {
        resident: used,
        next_gc: used,
        versions: [(WORKFLOWS.to_owned(), received)].into(),
        capacities: [(WORKFLOWS.to_owned(), 100)].into(),
        ..MemoryReading::default()
    };
    overload.record_memory(endpoint, Ok::<_, io::Error>(reading), clock::now());
}

fn read(overload: &Overload, endpoint: &str, used: u64) {
    read_ring(overload, endpoint, used, 0);
}

fn policy(mode: Mode, limits: ControlPlaneLimits) -> Arc<Overload> {
    let mut settings = Settings::new("default", MAX_WAIT);
    settings.mode = mode;
    settings.memory.mode = Mode::Enforce;
    let overload = Overload::new("prod", settings, Arc::default(), clock::now());
    overload.set_control_plane(limits);
    Arc::new(overload)
}

/// A policy whose apiserver is so full that only 100 MB may be written before the next reading.
fn nearly_full(mode: Mode) -> Arc<Overload> {
    let overload = policy(mode, limits(MemoryLimit::Configured(LIMIT)));
    read(&overload, ENDPOINT, NEARLY_FULL);
    overload
}

fn charge_of(
    overload: &Arc<Overload>,
    client: &str,
    info: &RequestInfo,
    bytes: u64,
) -> Option<MemoryCharge> {
    let user = Arc::new(UserInfo {
        name: client.to_owned(),
        ..UserInfo::default()
    });
    let mut caller = Caller::new(&user, Ipv4Addr::LOCALHOST.into());
    caller.payload.body_bytes = Some(bytes);
    let entry = overload.enter(info, caller, clock::now());
    overload.charge_memory(info, caller, &entry.permit, clock::now())
}

/// An update of 1 MB, which costs 16 MB if it is of a custom object.
fn charge(overload: &Arc<Overload>, client: &str, uri: &str) -> Option<MemoryCharge> {
    charge_of(overload, client, &request(Method::PUT, uri), MB)
}

/// Stores until a write finds no room, and returns that one.
fn fill(overload: &Arc<Overload>, client: &str) -> MemoryCharge {
    for _ in 0..20 {
        let charge = charge(overload, client, WORKFLOW).unwrap();
        if charge.is_over_allowance() {
            return charge;
        }
        charge.record(MB, clock::now());
    }
    panic!("the allowance has no end");
}

/// The megabytes that all clients have been charged, or wait for.
fn written(overload: &Overload) -> u64 {
    let budget = overload.memory.lock();
    let clients = budget.clients.table.values();
    clients
        .map(|client| client.demand(clock::now()))
        .sum::<u64>()
        / MB
}

#[tokio::test(start_paused = true)]
async fn a_write_is_charged_by_its_structure_and_corrected_by_its_response() {
    let overload = nearly_full(Mode::Enforce);
    for (uri, cost) in [
        ("/api/v1/namespaces/a/secrets/b", 2),
        ("/api/v1/namespaces/a/pods/b", 8),
    ] {
        let failed = charge(&overload, "a", uri);
        assert_eq!(written(&overload), cost);
        drop(failed);
        assert_eq!(written(&overload), 0, "a failed write is refunded");
    }

    let unchanged = charge(&overload, "a", WORKFLOW).unwrap();
    assert_eq!(written(&overload), 16);
    unchanged.record(0, clock::now());
    assert_eq!(written(&overload), 0);

    let larger = charge(&overload, "a", WORKFLOW).unwrap();
    larger.record(2 * MB, clock::now());
    assert_eq!(written(&overload), 32);

    let mut abandoned = charge(&overload, "a", WORKFLOW).unwrap();
    let sent = abandoned.send(std::future::pending::<()>());
    assert!(tokio::time::timeout(Duration::ZERO, sent).await.is_err());
    drop(abandoned);
    assert_eq!(written(&overload), 48, "it may have been stored");
}

#[tokio::test(start_paused = true)]
async fn a_ring_that_cannot_double_holds_only_its_own_changes_and_only_while_that_is_so() {
    let overload = nearly_full(Mode::Enforce);
    let is_held = |uri| charge(&overload, "a", uri).unwrap().is_over_allowance();
    drop(fill(&overload, "a"));
    tokio::time::advance(Duration::from_secs(10)).await;
    read_ring(&overload, ENDPOINT, NEARLY_FULL, 87);
    let running = charge(&overload, "b", WORKFLOW);
    assert!(is_held(WORKFLOW), "a write without a response counts");
    drop(running);
    assert!(!is_held(WORKFLOW));

    read_ring(&overload, ENDPOINT, NEARLY_FULL, 95);
    assert!(is_held(WORKFLOW));
    assert!(!is_held("/apis/example.com/v1/namespaces/a/reports/b"));
    read_ring(&overload, ENDPOINT, LIMIT / 10, 95);
    assert!(is_held(WORKFLOW), "the heap may rise again");
    tokio::time::advance(Duration::from_secs(75)).await;
    read_ring(&overload, ENDPOINT, LIMIT / 10, 190);
    assert!(!is_held(WORKFLOW));
}

#[tokio::test(start_paused = true)]
async fn applies_that_create_their_objects_are_not_held_for_the_ring() {
    let overload = nearly_full(Mode::Enforce);
    for received in 1..100 {
        let mut apply = charge(&overload, "sync", WORKFLOW).unwrap();
        assert!(!apply.is_over_allowance(), "{received}");
        apply.set_created();
        apply.record(MB, clock::now());
        tokio::time::advance(Duration::from_millis(100)).await;
        read_ring(&overload, ENDPOINT, NEARLY_FULL, received);
    }
}

#[tokio::test(start_paused = true)]
async fn pods_are_not_held_for_their_ring() {
    for (resource, is_held) in [("pods", false), ("services", true)] {
        let overload = nearly_full(Mode::Enforce);
        let _ = overload.start_memory_readings(Some(ENDPOINT), clock::now());
        let reading = MemoryReading {
            resident: NEARLY_FULL,
            next_gc: NEARLY_FULL,
            versions: [(resource.to_owned(), 1000)].into(),
            capacities: [(resource.to_owned(), 100)].into(),
            ..MemoryReading::default()
        };
        overload.record_memory(ENDPOINT, Ok::<_, io::Error>(reading), clock::now());
        let uri = format!("/api/v1/namespaces/a/{resource}/b/status");
        let running = [(); 4].map(|()| charge(&overload, "a", &uri).unwrap());
        let has_held = running.iter().any(MemoryCharge::is_over_allowance);
        assert_eq!(has_held, is_held, "{resource}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_heavily_written_resources_are_looked_up_once_a_minute() {
    let overload = nearly_full(Mode::Enforce);
    let map = charge(&overload, "a", "/api/v1/namespaces/a/configmaps/b");
    map.unwrap().record(1000, clock::now());
    drop(fill(&overload, "a"));
    let due_after =
        |seconds| overload.start_version_lookups(clock::now() + Duration::from_secs(seconds));
    assert_eq!(due_after(0), [Arc::<str>::from(WORKFLOWS)]);
    assert!(due_after(59).is_empty());
    assert_eq!(due_after(60).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn events_dry_runs_leases_bindings_and_the_control_plane_are_free() {
    let overload = nearly_full(Mode::Enforce);
    for (client, uri) in [
        ("a", "/api/v1/namespaces/a/events/b"),
        ("a", "/apis/events.k8s.io/v1/namespaces/a/events/b"),
        ("a", "/api/v1/namespaces/a/pods/b?dryRun=All"),
        ("a", "/apis/coordination.k8s.io/v1/namespaces/a/leases/b"),
        ("a", "/api/v1/namespaces/a/pods/b/binding"),
        ("system:kube-scheduler", WORKFLOW),
    ] {
        assert!(charge(&overload, client, uri).is_none(), "{uri}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_waits_until_a_reading_makes_room_or_gets_a_429() {
    let overload = nearly_full(Mode::Enforce);
    let started = clock::now();
    let refusal = fill(&overload, "heavy").wait().await.unwrap_err();
    assert_eq!(clock::since(started), MAX_WAIT);
    assert_eq!((refusal.code.as_u16(), refusal.retry_after), (429, Some(5)));
    assert!(refusal.message.contains("about to run out of memory"));
    let status = overload.memory_status(clock::now());
    assert_eq!(status.held_clients, ["heavy"]);
    assert_eq!((status.delayed, status.rejected), (1, 1));

    let mut charge = fill(&overload, "heavy");
    let reading = async { read(&overload, ENDPOINT, NEARLY_FULL) };
    let (waited, ()) = tokio::join!(biased; charge.wait(), reading);
    assert!(waited.is_ok());
    let later = clock::now() + Duration::from_secs(60);
    assert!(!overload.memory_status(later).needs_attention());
}

#[tokio::test(start_paused = true)]
async fn a_client_that_leaves_while_it_waits_is_not_charged() {
    for gets_turn in [false, true] {
        let overload = nearly_full(Mode::Enforce);
        let mut charge = fill(&overload, "heavy");
        let before = written(&overload);
        let wait = tokio::time::timeout(Duration::ZERO, charge.wait());
        assert!(wait.await.is_err());
        if gets_turn {
            read(&overload, ENDPOINT, NEARLY_FULL);
            assert!(written(&overload) > before);
        }
        drop(charge);
        assert_eq!(written(&overload), before);
        assert_eq!(overload.memory.lock().queue.len(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn the_client_that_has_written_less_goes_first() {
    let overload = nearly_full(Mode::Enforce);
    let running = [(); 2].map(|()| charge(&overload, "other", WORKFLOW));
    let mut heavy = fill(&overload, "heavy");
    let mut lighter = charge(&overload, "lighter", WORKFLOW).unwrap();
    assert!(lighter.is_over_allowance());
    let refund = async { drop(running) };
    let (heavy, lighter, ()) = tokio::join!(biased; heavy.wait(), lighter.wait(), refund);
    assert!(heavy.is_err() && lighter.is_ok());
}

#[tokio::test(start_paused = true)]
async fn the_waiting_writes_of_one_client_keep_their_order() {
    let overload = nearly_full(Mode::Enforce);
    drop(fill(&overload, "heavy"));
    let mut budget = overload.memory.lock();
    let write = Write {
        client: *budget.clients.table.keys().next().unwrap(),
        resource: WORKFLOWS.into(),
        cost: 1000,
        is_change: true,
    };
    let times = [0, 3, 6].map(|seconds| clock::now() + Duration::from_secs(seconds));
    let tickets = times.map(|now| budget.enqueue(write.clone(), now).0);
    assert!(tickets.is_sorted(), "{tickets:?}");
}

#[tokio::test(start_paused = true)]
async fn observe_mode_only_counts() {
    let overload = nearly_full(Mode::Observe);
    let mut charge = fill(&overload, "heavy");
    assert!(charge.is_observed());
    charge.let_through(clock::now());
    let status = overload.memory_status(clock::now());
    assert_eq!((&*status.mode, status.would_hold), ("observe", 1));
    assert_eq!((status.held_count, status.delayed), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn the_fullest_apiserver_decides_and_an_unknown_one_is_not_read() {
    let overload = nearly_full(Mode::Enforce);
    let mut both = limits(MemoryLimit::Configured(LIMIT));
    both.memory
        .insert("https://b".into(), MemoryLimit::Derived(10 * LIMIT));
    overload.set_control_plane(both);
    read(&overload, "https://b", LIMIT);
    drop(fill(&overload, "heavy"));
    assert!(written(&overload) < 150);

    overload.set_control_plane(ControlPlaneLimits::default());
    assert!(charge(&overload, "heavy", WORKFLOW).is_none());
    let due = overload.start_memory_readings(Some(ENDPOINT), clock::now());
    assert!(due.is_empty() && !overload.start_etcd_reading(clock::now()));
}

#[tokio::test(start_paused = true)]
async fn a_hundred_thousand_clients_stay_within_the_bounds() {
    let overload = nearly_full(Mode::Enforce);
    let mut budget = overload.memory.lock();
    let now = clock::now();
    let write = |client: u64, resource: &str| Write {
        client,
        resource: resource.into(),
        cost: MB,
        is_change: true,
    };
    for client in 0..100_000 {
        let failed = write(client, &format!("missing-{client}"));
        budget.admit(&failed, now);
        budget.settle(&failed, None, now);
    }
    let mut admitted = 0;
    for client in 0..100_000 {
        if budget.try_admit(&write(client, WORKFLOWS), now) {
            admitted += 1;
        } else {
            budget.enqueue(write(client, WORKFLOWS), now);
        }
    }
    assert!(budget.clients.table.len() <= WRITERS_MAX && admitted < 150);
    assert_eq!((budget.loads.len(), budget.queue.len()), (1, WAITING_MAX));
}
