//! Writers against a model of etcd's file, under a simulated clock.

mod model;

use std::collections::VecDeque;
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use http::{HeaderMap, Method};
use serde_json::json;
use sluice_core::runtime::clock;

use super::*;
use crate::overload::{ControlPlaneLimits, Settings};
use crate::test_request as request;

const MB: u64 = 1_000_000;
const QUOTA: u64 = 2000 * MB;
const OBJECT: &str = "/api/v1/namespaces/a/configmaps/b";

fn settings(quota: u64, mode: Mode) -> Settings {
    let mut settings = Settings::new("default", Duration::from_secs(10));
    settings.etcd = Some(EtcdSettings::new(Some(quota), mode));
    settings
}

struct Cluster {
    overload: Arc<Overload>,
    now: Instant,
    file: u64,
    in_use: u64,
    /// The bytes of each second that a compaction will free; `None` if all writes are creates.
    history: Option<VecDeque<u64>>,
    /// The bytes in etcd for each that this replica counts.
    factor: u64,
    has_metrics: bool,
}

impl Cluster {
    fn new(mode: Mode) -> Self {
        let now = clock::now();
        let overload = Overload::new("prod", settings(QUOTA, mode), Arc::default(), now);
        Cluster {
            overload: Arc::new(overload),
            now,
            file: 100 * MB,
            in_use: 100 * MB,
            history: None,
            factor: 1,
            has_metrics: true,
        }
    }

    fn start(&self, client: &str, method: Method, uri: &str) -> Option<EtcdWrite> {
        let user = Arc::new(UserInfo {
            name: client.to_owned(),
            ..UserInfo::default()
        });
        let caller = Caller::new(&user, Ipv4Addr::LOCALHOST.into());
        self.overload
            .start_write(&request(method, uri), caller, self.now)
    }

    /// Each writer tries to store its bytes once a second, in objects of up to 1 MB.
    fn run(&mut self, seconds: u64, writers: &[(&str, u64)]) -> EtcdStatus {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            if self.overload.start_etcd_reading(self.now) {
                let size = self.has_metrics.then_some(self.file);
                self.overload
                    .record_etcd_size(size.ok_or(io::Error::other("down")), self.now);
            }
            let mut added = 0;
            let objects = writers.iter().flat_map(|&(client, bytes)| {
                (0..bytes.div_ceil(MB)).map(move |_| (client, bytes.min(MB)))
            });
            for (client, bytes) in objects {
                let write = self.start(client, Method::PATCH, OBJECT).unwrap();
                let refusal = write.is_over_allowance().then(|| write.reject(self.now));
                if refusal.is_none() || write.is_observed() {
                    write.record(bytes);
                    added += bytes * self.factor;
                }
            }
            self.in_use += added;
            self.file = self.file.max(self.in_use);
            if let Some(history) = &mut self.history {
                history.push_back(added);
                if history.len() == 600 {
                    self.in_use -= history.drain(..300).sum::<u64>();
                }
            }
        }
        self.overload.etcd_status().unwrap()
    }
}

const FLOOD: [(&str, u64); 2] = [("flood", 10 * MB), ("other", 1000)];

#[test]
fn a_flood_of_two_hours_never_fills_etcd_and_is_released_after_it() {
    for (is_compacted, factor) in [(true, 1), (false, 1), (false, 4)] {
        let mut cluster = Cluster::new(Mode::Enforce);
        cluster.history = is_compacted.then(VecDeque::new);
        cluster.factor = factor;
        let status = cluster.run(7200, &FLOOD);
        assert_eq!(status.held_clients, ["flood"]);
        assert!(cluster.file < QUOTA / 100 * 95, "{status:?}");
        assert!(!cluster.run(1000, &FLOOD[1..]).needs_attention());
    }
}

#[test]
fn a_client_that_was_fixed_is_released_although_the_file_stays_large() {
    let mut cluster = Cluster::new(Mode::Enforce);
    cluster.run(7200, &FLOOD);
    assert!(cluster.file > QUOTA / 100 * 80);
    cluster.in_use = 100 * MB;
    cluster.history = Some(VecDeque::new());
    assert!(!cluster.run(1800, &[("flood", 20_000)]).needs_attention());
}

#[test]
fn no_hold_starts_while_less_than_half_of_the_quota_is_used() {
    let restore = [("restore", 20 * MB)];
    let mut cluster = Cluster::new(Mode::Enforce);
    let status = cluster.run(44, &restore);
    assert_eq!((cluster.file, status.rejected), (980 * MB, 0));
    assert!(status.held_clients.is_empty(), "{status:?}");
    assert_eq!(cluster.run(10, &restore).held_clients, ["restore"]);
}

#[test]
fn many_equal_writers_are_only_warned_of() {
    let names = Vec::from_iter((0..100).map(|number| format!("node-{number}")));
    let writers = Vec::from_iter(names.iter().map(|name| (name.as_str(), MB / 10)));
    let status = Cluster::new(Mode::Enforce).run(120, &writers);
    assert!(status.filling && status.held_clients.is_empty());
}

#[test]
fn several_heavy_writers_are_held_in_turn() {
    let mut cluster = Cluster::new(Mode::Enforce);
    let status = cluster.run(
        1800,
        &[("a", 5 * MB), ("b", 5 * MB), ("c", 5 * MB), ("d", 1000)],
    );
    assert_eq!(status.held_clients, ["a", "b", "c"]);
    assert!(cluster.file < QUOTA);
}

#[test]
fn a_large_file_that_does_not_grow_holds_nobody_back() {
    let mut cluster = Cluster::new(Mode::Enforce);
    cluster.file = QUOTA - 10 * MB;
    cluster.history = Some(VecDeque::new());
    let status = cluster.run(1800, &[("busy", 2 * MB)]);
    assert_eq!((status.rejected, status.needs_attention()), (0, false));
}

#[test]
fn nobody_is_held_for_a_burst_or_for_the_growth_that_others_cause() {
    let mut cluster = Cluster::new(Mode::Enforce);
    cluster.run(2, &[("installer", 100 * MB)]);
    cluster.run(300, &[]);
    let status = cluster.run(100, &[("system:kube-scheduler", 10 * MB), ("other", 1000)]);
    assert!(
        status.filling && status.held_clients.is_empty(),
        "{status:?}"
    );
    let mut bypassed = Cluster::new(Mode::Enforce);
    bypassed.factor = 10_000;
    let status = bypassed.run(160, &[("other", 1000)]);
    assert!(
        status.filling && status.held_clients.is_empty(),
        "{status:?}"
    );
}

#[test]
fn a_held_client_may_still_delete_renew_and_review() {
    let mut cluster = Cluster::new(Mode::Enforce);
    cluster.run(120, &FLOOD);
    let is_held = |method, uri| {
        cluster
            .start("flood", method, uri)
            .is_some_and(|write| write.is_over_allowance())
    };
    assert!(is_held(Method::PUT, OBJECT));
    for (method, uri) in [
        (Method::DELETE, OBJECT),
        (Method::PUT, "/api/v1/namespaces/a/configmaps/b?dryRun=All"),
        (Method::PUT, "/api/v1/namespaces/a/finalize"),
        (Method::POST, "/api/v1/namespaces/a/pods/b/eviction"),
        (Method::POST, "/api/v1/namespaces/a/pods/b/binding"),
        (Method::POST, "/api/v1/namespaces/a/serviceaccounts/b/token"),
        (Method::POST, "/apis/authentication.k8s.io/v1/tokenreviews"),
        (
            Method::PUT,
            "/apis/coordination.k8s.io/v1/namespaces/a/leases/b",
        ),
    ] {
        assert!(!is_held(method, uri), "{uri}");
    }
}

#[test]
fn a_hold_ends_without_readings_or_with_a_larger_quota() {
    let changes: [fn(&mut Cluster); 3] = [
        |cluster| cluster.has_metrics = false,
        |cluster| cluster.overload.apply(settings(100 * QUOTA, Mode::Enforce)),
        // etcd's quota was raised, and the policy's was not.
        |cluster| cluster.file = 2 * QUOTA,
    ];
    for change in changes {
        let mut cluster = Cluster::new(Mode::Enforce);
        assert_eq!(cluster.run(120, &FLOOD).held_clients, ["flood"]);
        change(&mut cluster);
        assert!(cluster.run(320, &FLOOD).held_clients.is_empty());
    }
}

#[test]
fn observe_mode_names_the_client_among_many_and_rejects_nothing() {
    let mut cluster = Cluster::new(Mode::Observe);
    cluster.run(30, &FLOOD);
    for number in 0..=space::WRITERS_MAX {
        cluster
            .overload
            .space
            .lock()
            .record(Some(&number.to_string()), 1.0, Allowance::Unlimited);
    }
    let status = cluster.run(90, &FLOOD);
    assert_eq!(status.held_clients, ["flood"]);
    assert!(status.rejected == 0 && status.would_reject > 0);
}

#[test]
fn every_way_to_remove_a_finalizer_is_recognized() {
    let owner = json!({"manager": "owner", "fieldsV1": {"f:metadata": {"f:finalizers": {"v:\"a/b\"": {}}}}});
    let live = json!({"metadata": {
        "finalizers": ["a/b"], "managedFields": [owner], "deletionTimestamp": "2026-01-05T00:00:00Z",
    }}).to_string();
    let removes = |kind: &str, manager: &str, body: &str, live: &str| {
        let method = if kind == "put" {
            Method::PUT
        } else {
            Method::PATCH
        };
        let info = request(method, &format!("{OBJECT}?fieldManager={manager}"));
        let content_type = format!("application/{kind}-patch+json").parse().unwrap();
        let headers = HeaderMap::from_iter([(http::header::CONTENT_TYPE, content_type)]);
        FinalizerCheck::of(&info, &headers, body.as_bytes())
            .is_some_and(|check| check.may_remove_from(live.as_bytes()))
    };
    let with = r#"{"metadata":{"finalizers":["a/b"]}}"#;
    let without = r#"{"metadata":{}}"#;
    let strategic = r#"{"metadata":{"$deleteFromPrimitiveList/finalizers":["a/b"]}}"#;
    let operations = r#"[{"op":"remove","path":"/metadata/finalizers/0"}]"#;
    for (kind, manager, body, expected) in [
        ("put", "", without, true),
        ("put", "", with, false),
        ("put", "", "k8s\0\x12\x07\x0a\x05\x72\x03a/c", true),
        ("put", "", "k8s\0\x12\x07\x0a\x05\x72\x03a/b", false),
        ("merge", "", r#"{"metadata":{"finalizers":null}}"#, true),
        ("merge", "", without, false),
        ("merge", "", with, false),
        ("strategic-merge", "", strategic, true),
        ("json", "", operations, true),
        ("apply", "owner", without, true),
        ("apply", "owner", with, false),
        ("apply", "other", without, false),
    ] {
        assert_eq!(
            removes(kind, manager, body, &live),
            expected,
            "{kind} {body}"
        );
        assert!(!removes(kind, manager, body, without), "{kind} {body}");
    }
}

#[test]
fn a_status_write_removes_a_finalizer_only_by_a_patch_that_names_it() {
    for (method, body, expected) in [
        (Method::PUT, r#"{"metadata":{},"status":{}}"#, false),
        (Method::PATCH, r#"{"status":{"a":"has finalizers"}}"#, false),
        (Method::PATCH, r#"{"status":{"$patch":"replace"}}"#, false),
        (Method::PATCH, r#"{"metadata":{"finalizers":null}}"#, true),
    ] {
        let info = request(method, "/api/v1/namespaces/a/services/b/status");
        let check = FinalizerCheck::of(&info, &HeaderMap::new(), body.as_bytes());
        assert_eq!(check.is_some(), expected, "{body}");
    }
}

#[test]
fn members_of_unequal_size_are_no_growth() {
    let mut cluster = Cluster::new(Mode::Enforce);
    cluster.factor = 0;
    for file in [1500, 1700, 1900, 1700, 1900] {
        cluster.file = file * MB;
        let status = cluster.run(35, &[("busy", 2 * MB)]);
        assert!(!status.needs_attention(), "{status:?}");
    }
}

#[test]
fn unexplained_growth_holds_nobody_and_names_the_resources_that_grew() {
    let mut cluster = Cluster::new(Mode::Enforce);
    cluster.factor = 20;
    for step in 0..18 {
        let status = cluster.run(10, &[("busy", MB / 2)]);
        assert!(status.held_clients.is_empty(), "{status:?}");
        let counts = [
            ("nodes", 5000),
            ("pods", 9000 + step),
            ("secrets", 100 * step),
        ];
        let counts = counts.map(|(resource, count)| (resource.to_owned(), count));
        cluster.overload.record_etcd_objects(counts.into());
    }
    assert_eq!(cluster.run(0, &[]).growing_resources, ["secrets", "pods"]);
    cluster.factor = 0;
    let status = cluster.run(600, &[("busy", MB / 2)]);
    assert!(status.growing_resources.is_empty() && status.rejected == 0);
}

#[test]
fn a_busy_client_is_released_once_its_writes_fit_into_the_file() {
    let mut cluster = Cluster::new(Mode::Enforce);
    cluster.factor = 4;
    assert_eq!(cluster.run(460, &[("busy", MB)]).held_clients, ["busy"]);
    cluster.factor = 0;
    assert!(!cluster.run(3600, &[("busy", MB)]).needs_attention());
}

#[test]
fn the_largest_resources_are_ranked_by_bytes_or_else_by_objects() {
    let overload = Cluster::new(Mode::Enforce).overload;
    let map = |all: &[(&str, u64)]| {
        BTreeMap::from_iter(all.iter().map(|&(name, value)| (name.to_owned(), value)))
    };
    let objects = map(&[
        ("events", 50_000),
        ("leases", 5000),
        ("pods", 9000),
        ("reports", 900),
    ]);
    let largest = |bytes: &[(&str, u64)]| {
        overload.record_resource_sizes(&objects, &map(bytes));
        json!(overload.largest_resources())
    };
    assert_eq!(
        largest(&[("leases", 2 * MB), ("pods", 40 * MB), ("reports", 90 * MB)]),
        json!([
            ["reports", 900, 90 * MB],
            ["events", 50_000, null],
            ["pods", 9000, 40 * MB]
        ])
    );
    assert_eq!(
        largest(&[]),
        json!([
            ["events", 50_000, null],
            ["pods", 9000, null],
            ["leases", 5000, null]
        ])
    );
}

#[test]
fn a_found_quota_applies_unless_a_key_or_the_database_contradicts_it() {
    let by_default = Settings::new("default", Duration::from_secs(10));
    let overload = Overload::new("prod", by_default, Arc::default(), clock::now());
    let quota = || overload.etcd_status().map(|it| (it.quota_bytes, it.mode));
    assert_eq!(quota(), None);
    overload.set_control_plane(ControlPlaneLimits {
        etcd_quota: Some(2000 * MB),
        ..ControlPlaneLimits::default()
    });
    assert_eq!(quota(), Some((Some(2000 * MB), "enforce".to_owned())));

    assert!(overload.start_etcd_reading(clock::now()));
    overload.record_etcd_size(Ok::<_, io::Error>(3000 * MB), clock::now());
    assert_eq!(quota(), Some((None, "off".to_owned())));
    assert!(overload.notes()[0].contains("etcd.quota"));

    overload.apply(settings(8000 * MB, Mode::Observe));
    assert_eq!(quota(), Some((Some(8000 * MB), "observe".to_owned())));
    assert!(overload.notes().is_empty());
}
