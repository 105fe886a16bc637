//! Clients that patch one object in a loop, before an apiserver that repeats conflicting patches.

use std::net::Ipv4Addr;

use futures_util::FutureExt as _;
use http::Method;
use parking_lot::Mutex;
use sluice_core::identity::UserInfo;
use sluice_core::mode::Mode;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::objects::{CROWD, WAITING_MAX};
use super::*;
use crate::overload::{Settings, TICK};
use crate::test_request;

const OBJECT: &str = "/apis/example.com/v1/namespaces/a/widgets/shared";
const QUICK: Duration = Duration::from_millis(5);
const WEBHOOK: Duration = Duration::from_secs(2);

fn policy(mode: Mode) -> Arc<Overload> {
    let mut settings = Settings::new("default", Duration::from_secs(10));
    settings.mode = mode;
    let overload = Overload::new("prod", settings, Arc::default(), clock::now());
    Arc::new(overload)
}

fn start_as(overload: &Arc<Overload>, group: &str, method: Method, uri: &str) -> Option<Patch> {
    let user = Arc::new(UserInfo {
        name: "agent".to_owned(),
        groups: vec![group.to_owned()],
        ..UserInfo::default()
    });
    let mut caller = Caller::new(&user, Ipv4Addr::LOCALHOST.into());
    caller.payload.body_bytes = Some(100);
    overload.start_patch(&test_request(method, uri), caller)
}

fn start(overload: &Arc<Overload>) -> Patch {
    start_as(overload, "agents", Method::PATCH, OBJECT).unwrap()
}

fn succeed(patch: Patch, version: u64, took: Duration) {
    let object = format!(r#"{{"metadata":{{"name":"shared","resourceVersion":"{version}"}}}}"#);
    let response = Response::new(Body::from(object.into_bytes()));
    let response = patch.respond(response, took, clock::now());
    let reading = response.into_body().collect_up_to(BYTES_MAX);
    reading.now_or_never().unwrap().unwrap();
}

fn fail(patch: Patch, status: u16) {
    let response = Response::builder().status(status).body(Body::Empty);
    drop(patch.respond(response.unwrap(), QUICK, clock::now()));
}

/// Shows that the object changes quickly. It is remembered while the result is kept.
fn show_change(overload: &Arc<Overload>) -> [Patch; 2] {
    let unfinished = [(); 2].map(|()| start(overload));
    for version in [1, 2] {
        assert!(!start(overload).needs_turn());
        succeed(start(overload), version, QUICK);
    }
    unfinished
}

/// Two patches that run, and `waiting` more in the order of their turns.
fn crowd(overload: &Arc<Overload>, waiting: usize) -> Vec<Patch> {
    let _unfinished = show_change(overload);
    let mut patches = Vec::new();
    for number in 0..CROWD + waiting {
        let mut patch = start(overload);
        assert!(patch.needs_turn());
        assert_eq!(patch.take_turn(clock::now()), number >= CROWD);
        patches.push(patch);
    }
    patches.split_off(CROWD - 2)
}

fn waiting(overload: &Overload) -> usize {
    overload.shared_objects.lock().waiting
}

#[derive(Debug, Default)]
struct Apiserver {
    version: u64,
    attempts: u64,
    changes: u64,
}

impl Apiserver {
    /// As kube-apiserver's `GuaranteedUpdate`, which runs admission in each attempt.
    async fn patch(this: &Mutex<Self>, is_change: bool, attempt: Duration) -> u64 {
        loop {
            let read = this.lock().version;
            sleep(attempt).await;
            let mut apiserver = this.lock();
            apiserver.attempts += 1;
            if !is_change {
                return read;
            }
            if apiserver.version == read {
                apiserver.version += 1;
                apiserver.changes += 1;
                return apiserver.version;
            }
        }
    }
}

/// Runs clients that change the object and others that do not, for 200 times one attempt. Returns
/// the apiserver, and how many patches had to wait.
async fn run(changers: u32, repeaters: u32, attempt: Duration) -> (Apiserver, u64) {
    let overload = policy(Mode::Enforce);
    let apiserver = Arc::new(Mutex::new(Apiserver::default()));
    let mut clients = JoinSet::new();
    for client in 0..changers + repeaters {
        let overload = Arc::clone(&overload);
        let apiserver = Arc::clone(&apiserver);
        clients.spawn(async move {
            sleep(client * attempt / 4).await;
            loop {
                let mut patch = start(&overload);
                if patch.needs_turn() && patch.take_turn(clock::now()) {
                    patch.wait().await.unwrap();
                }
                let sent = clock::now();
                let version = Apiserver::patch(&apiserver, client < changers, attempt).await;
                succeed(patch, version, clock::since(sent));
            }
        });
    }
    let began = clock::now();
    while clock::since(began) < 200 * attempt {
        sleep(TICK).await;
        overload.tick(|_| Vec::new(), clock::now());
    }
    assert!(clients.try_join_next().is_none(), "a client has failed");
    clients.shutdown().await;
    let objects = overload.shared_objects.lock();
    assert!(objects.is_empty());
    let waited = objects.counts.admitted + objects.counts.cancelled;
    (std::mem::take(&mut *apiserver.lock()), waited)
}

#[tokio::test(start_paused = true)]
async fn a_storm_changes_its_object_as_often_with_few_attempts() {
    let (apiserver, waited) = run(300, 0, QUICK).await;
    assert!(waited > 300);
    // Without the rule, there would be one change and up to 300 attempts in each of 200 rounds.
    assert!(apiserver.changes >= 190, "{apiserver:?}");
    assert!(apiserver.attempts < 1000, "{apiserver:?}");
}

#[tokio::test(start_paused = true)]
async fn no_patch_of_a_healthy_load_waits() {
    for (changers, repeaters, attempt) in [
        (50, 0, WEBHOOK),
        (25, 25, WEBHOOK),
        (0, 300, WEBHOOK),
        (0, 300, QUICK),
        (16, 0, QUICK),
    ] {
        let (apiserver, waited) = run(changers, repeaters, attempt).await;
        assert!(apiserver.attempts > 1000, "{apiserver:?}");
        assert_eq!(waited, 0, "{changers} and {repeaters} with {attempt:?}");
    }
}

#[test]
fn only_the_stored_patches_of_workloads_can_wait() {
    let overload = policy(Mode::Enforce);
    let dry_run = format!("{OBJECT}?dryRun=All");
    let lease = "/apis/coordination.k8s.io/v1/namespaces/a/leases/b";
    for (group, method, uri) in [
        ("agents", Method::PATCH, dry_run.as_str()),
        ("agents", Method::PATCH, lease),
        ("agents", Method::PUT, OBJECT),
        ("system:masters", Method::PATCH, OBJECT),
    ] {
        let patch = start_as(&overload, group, method, uri);
        assert!(patch.is_none(), "{group} {uri}");
    }
    let observing = policy(Mode::Observe);
    assert!(start_as(&observing, "agents", Method::PATCH, OBJECT).is_none());
}

#[tokio::test(start_paused = true)]
async fn a_crowd_delays_no_other_object_and_is_forgotten_with_its_last_patch() {
    let overload = policy(Mode::Enforce);
    let patches = crowd(&overload, 100);
    for other in [format!("{OBJECT}-2"), format!("{OBJECT}/status")] {
        let patch = start_as(&overload, "agents", Method::PATCH, &other);
        assert!(!patch.unwrap().needs_turn());
    }
    drop(patches);
    assert!(overload.shared_objects.lock().is_empty());
    assert!(!start(&overload).needs_turn());
}

#[tokio::test(start_paused = true)]
async fn patches_whose_bodies_have_not_arrived_make_no_crowd() {
    let overload = policy(Mode::Enforce);
    let _unfinished = show_change(&overload);
    let _uploads = [(); 100].map(|()| start(&overload));
    assert!(!start(&overload).take_turn(clock::now()));
}

#[tokio::test(start_paused = true)]
async fn a_patch_that_changes_nothing_lets_two_follow_and_any_other_one() {
    let overload = policy(Mode::Enforce);
    let mut patches = crowd(&overload, 100).into_iter();
    let mut next = || patches.next().unwrap();
    succeed(next(), 3, QUICK);
    assert_eq!(waiting(&overload), 99);
    fail(next(), 504);
    fail(next(), 429);
    assert_eq!(waiting(&overload), 97);
    succeed(next(), 3, QUICK);
    assert_eq!(waiting(&overload), 95);
    fail(next(), 409);
    assert_eq!(waiting(&overload), 93);
}

#[tokio::test(start_paused = true)]
async fn two_patches_that_hang_hold_the_others_up_for_a_few_seconds_at_most() {
    let overload = policy(Mode::Enforce);
    let _patches = crowd(&overload, 100);
    for left in [100, 52, 2, 0] {
        sleep(Duration::from_secs(1)).await;
        overload.tick(|_| Vec::new(), clock::now());
        assert_eq!(waiting(&overload), left);
    }
}

#[tokio::test(start_paused = true)]
async fn a_patch_gets_a_429_after_a_minute_and_the_queue_is_bounded() {
    let overload = policy(Mode::Enforce);
    let mut patches = crowd(&overload, WAITING_MAX);
    assert!(!start(&overload).take_turn(clock::now()));
    patches.pop();
    let began = clock::now();
    let refusal = patches.pop().unwrap().wait().await.unwrap_err();
    assert_eq!(clock::since(began).as_secs(), LONG_WAIT.as_secs());
    assert!(refusal.message.contains("(wait reason: shared-object)"));

    let status = overload.status(clock::now());
    let wait = status.waits.last().unwrap();
    assert_eq!(wait.reason, "shared-object");
    assert_eq!([wait.rejected, wait.cancelled], [1, 1]);
    assert_eq!(wait.waiting + wait.admitted, WAITING_MAX as u64 - 2);
    let lane = status.lanes.last().unwrap();
    assert_eq!([lane.queued, lane.rejected], [WAITING_MAX as u64, 1]);
}

#[test]
fn the_version_is_read_from_json_and_protobuf() {
    let custom = br#"{"a":{"resourceVersion":"1"},"metadata":{"name":"b","resourceVersion":"42"}}"#;
    let built_in = b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod\x12\x09\x0a\x07\x0a\x01b\x32\x0242";
    assert_eq!(version_of(custom), Some(42));
    assert_eq!(version_of(built_in), Some(42));
    assert_eq!(version_of(b"kind: Pod"), None);
}
