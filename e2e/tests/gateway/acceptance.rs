//! The acceptance test: a real client writes objects through a gateway that is killed every ten
//! seconds. The same process is also the store of the two real kube-apiservers behind it.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde::Deserialize;
use sluice_e2e::kubectl::Credential;
use sluice_e2e::parts::Parts;
use sluice_e2e::process::Process;
use sluice_e2e::scale;
use sluice_e2e::stack::{Stack, StackOptions};

const KEPT_OBJECTS: usize = 20;
const KILL_EVERY: Duration = Duration::from_secs(10);

/// A write whose outcome the client knows.
#[derive(Debug, Deserialize)]
struct Write {
    op: String,
    name: String,
    /// Empty for a delete, whose response has no resourceVersion.
    #[serde(default)]
    rv: String,
    /// The response was lost, and a retry showed that the write had happened.
    #[serde(default)]
    settled: bool,
}

/// An event that the client's watch received.
#[derive(Debug, Deserialize)]
struct WatchEvent {
    #[serde(rename = "type")]
    kind: String,
    name: String,
    rv: String,
    value: String,
    session: u32,
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_survive_a_gateway_killed_every_ten_seconds() {
    let (objects, seconds) = scale((200, 25), (2000, 120));
    let names = ["kube-apiserver", "kubectl", "loop"];
    let parts = Parts::require(&names);
    let dir = tempfile::tempdir().unwrap();
    let mut stack = Stack::new(&parts, dir.path(), &StackOptions::default());
    stack.start().await;
    let kubectl = stack.kubectl(&parts, "admin", &Credential::Certificate(&stack.pki.admin));
    let before = write_counts(&stack).await;

    let writes = dir.path().join("writes.jsonl");
    let events = dir.path().join("events.jsonl");
    let mut command = Command::new(parts.path("loop"));
    command
        .arg("-kubeconfig")
        .arg(&kubectl.config)
        .arg(format!("-objects={objects}"))
        .arg(format!("-spread={seconds}s"))
        .arg("-writes")
        .arg(&writes)
        .arg("-events")
        .arg(&events);
    let mut client = Process::start("loop", dir.path(), &mut command);
    let kills = kill_while(&mut stack, &mut client, seconds / KILL_EVERY.as_secs()).await;
    assert!(
        kills >= scale(2, 11),
        "the gateway was killed only {kills} times"
    );
    let status = client.wait_exit(Duration::from_secs(180));
    assert!(
        status.success(),
        "the client gave up:\n{}",
        client.log_tail(5)
    );
    stack.gateway.ready().await;

    let writes: Vec<Write> = read_lines(&writes);
    let events: Vec<WatchEvent> = read_lines(&events);
    let sessions = events.last().map_or(0, |e| e.session);
    println!(
        "{kills} kills, {} known writes ({} settled later), {} events over {sessions} watch sessions",
        writes.len(),
        writes.iter().filter(|w| w.settled).count(),
        events.len()
    );
    assert!(sessions > 1, "no kill interrupted the watch");
    every_object_had_its_full_lifecycle(&writes, objects);
    no_version_is_given_twice(&writes, &events);
    the_watch_saw_each_change_once_and_in_order(&writes, &events);
    the_end_state_is_what_was_acknowledged(&stack, &writes).await;
    both_apiservers_served(&stack, &before).await;
}

/// Kills and restarts the gateway every ten seconds, `kills_max` times or until the client exits.
async fn kill_while(stack: &mut Stack, client: &mut Process, kills_max: u64) -> u64 {
    let mut kills = 0;
    while kills < kills_max && !client.has_ended() {
        tokio::time::sleep(KILL_EVERY).await;
        stack.kill_and_restart_gateway();
        kills += 1;
    }
    kills
}

fn read_lines<T: for<'a> Deserialize<'a>>(path: &Path) -> Vec<T> {
    let text = std::fs::read_to_string(path).unwrap();
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// Each object was created, updated and deleted exactly once.
fn every_object_had_its_full_lifecycle(writes: &[Write], objects: usize) {
    let mut operations: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for write in writes {
        operations.entry(&write.name).or_default().push(&write.op);
    }
    let complete = operations
        .iter()
        .filter(|(name, ops)| name.starts_with("loop-") && **ops == ["create", "update", "delete"])
        .count();
    assert_eq!(
        complete, objects,
        "objects that were created, changed and deleted"
    );
}

/// No two changes share a resourceVersion, in responses or in events.
fn no_version_is_given_twice(writes: &[Write], events: &[WatchEvent]) {
    let mut given: BTreeMap<&str, &str> = BTreeMap::new();
    for write in writes.iter().filter(|w| !w.rv.is_empty()) {
        if let Some(other) = given.insert(&write.rv, &write.name) {
            panic!(
                "version {} was given to {other} and to {}",
                write.rv, write.name
            );
        }
    }
    let delivered: BTreeSet<&str> = events.iter().map(|e| e.rv.as_str()).collect();
    assert_eq!(
        delivered.len(),
        events.len(),
        "a version was delivered twice"
    );
}

/// Across all sessions, the watch delivers one history without gaps or duplicates.
fn the_watch_saw_each_change_once_and_in_order(writes: &[Write], events: &[WatchEvent]) {
    let mut last = 0;
    for event in events {
        let version: u64 = event.rv.parse().unwrap();
        assert!(
            version > last,
            "ordered: {version} ({}) was delivered after {last}",
            event.name
        );
        last = version;
    }
    let by_version: BTreeMap<&str, &WatchEvent> =
        events.iter().map(|e| (e.rv.as_str(), e)).collect();
    for write in writes.iter().filter(|w| !w.rv.is_empty()) {
        let event = by_version
            .get(write.rv.as_str())
            .unwrap_or_else(|| panic!("reliable: {write:?} was acknowledged and never delivered"));
        let kind = if write.op == "create" {
            "ADDED"
        } else {
            "MODIFIED"
        };
        assert_eq!(
            (event.name.as_str(), event.kind.as_str()),
            (write.name.as_str(), kind)
        );
    }
    let mut histories: BTreeMap<&str, Vec<(&str, &str)>> = BTreeMap::new();
    for event in events {
        histories
            .entry(&event.name)
            .or_default()
            .push((&event.kind, &event.value));
    }
    for (name, history) in histories
        .iter()
        .filter(|(name, _)| name.starts_with("loop-"))
    {
        let expected = [("ADDED", "1"), ("MODIFIED", "2"), ("DELETED", "2")];
        assert_eq!(history, &expected, "unique: the events of {name}");
    }
}

/// Exactly the objects that were not deleted exist, each at its last acknowledged version.
async fn the_end_state_is_what_was_acknowledged(stack: &Stack, writes: &[Write]) {
    let path = "/api/v1/namespaces/default/configmaps";
    let list = stack.admin().once("GET", path, "").await.unwrap().json();
    let mut existing: BTreeMap<String, String> = BTreeMap::new();
    for item in list["items"].as_array().unwrap() {
        let name = item["metadata"]["name"].as_str().unwrap();
        if name != "kube-root-ca.crt" {
            let version = item["metadata"]["resourceVersion"].as_str().unwrap();
            existing.insert(name.to_owned(), version.to_owned());
        }
    }
    let mut expected: BTreeMap<String, String> = BTreeMap::new();
    for write in writes {
        if write.op == "delete" {
            expected.remove(&write.name);
        } else {
            expected.insert(write.name.clone(), write.rv.clone());
        }
    }
    // The client also creates a last object, which tells its watch to stop.
    assert_eq!(expected.len(), KEPT_OBJECTS + 1);
    assert_eq!(existing, expected);
}

/// Each apiserver's own count of ConfigMap writes.
async fn write_counts(stack: &Stack) -> Vec<f64> {
    let mut all = Vec::new();
    for apiserver in &stack.apiservers {
        let mut sum = 0.0;
        for verb in ["POST", "PUT", "DELETE"] {
            let needles = ["resource=\"configmaps\"", &format!("verb=\"{verb}\"")];
            sum += apiserver.counter("apiserver_request_total", &needles).await;
        }
        all.push(sum);
    }
    all
}

async fn both_apiservers_served(stack: &Stack, before: &[f64]) {
    let after = write_counts(stack).await;
    let served: Vec<f64> = after.iter().zip(before).map(|(a, b)| a - b).collect();
    let total: f64 = served.iter().sum();
    println!("writes served by each apiserver: {served:?}");
    for share in &served {
        assert!(
            *share > total * scale(0.1, 0.4),
            "one apiserver served {share} of {total} writes"
        );
    }
}
