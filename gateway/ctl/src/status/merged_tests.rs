//! The status of scripted routes, some of which are merged from several replicas.

use http::StatusCode;
use serde::Deserialize as _;
use serde_json::{Value, json};
use sluice_admin_api::status::{Line, ReadError, Readiness, Routes, SectionName, collect};

use crate::fleet;

/// Responses by route. All other routes are unknown to the gateway.
struct Scripted(Value);

impl Routes for Scripted {
    async fn read(&self, route: &str) -> Result<Value, ReadError> {
        self.0.get(route).cloned().ok_or(ReadError {
            code: Some(StatusCode::NOT_FOUND),
            message: String::new(),
        })
    }
}

async fn status(config: Value, routes: Value) -> Value {
    let ready = ["a", "b"].map(|name| Readiness::new(name.to_owned(), None, &config));
    json!(Box::pin(collect(&Scripted(routes), config, ready.into())).await)
}

fn problem_in(section: &str) -> Value {
    json!({"problems": {"items": [{"section": section, "text": "broken", "needsAttention": true}]}})
}

#[tokio::test]
async fn a_problem_appears_in_its_section_even_if_that_is_unknown() {
    let names = "Replicas Apiservers Reload Breakers Cache etcd Errors Access Host Deletions Clients Future";
    for (index, name) in names.split(' ').enumerate() {
        let health = status(json!({}), problem_in(name)).await;
        assert_eq!(health["needsAttention"], true, "{name}");
        assert_eq!(health["sections"][index]["name"], name);
        assert_eq!(health["sections"][index]["lines"][0]["text"], "broken");
        assert_eq!(
            SectionName::deserialize(json!(name)).unwrap().to_string(),
            name
        );
    }
}

#[tokio::test]
async fn an_unreadable_row_needs_attention() {
    for route in ["problems", "breakers", "endpoints", "cache", "errors"] {
        let health = status(json!({}), json!({route: {"items": [{"new": 1}]}})).await;
        assert_eq!(health["needsAttention"], true, "{route}");
        assert!(health.to_string().contains("unexpected response"));
    }
}

#[tokio::test]
async fn only_the_gateways_own_errors_need_attention() {
    for (own, expected) in [(9, false), (10, true)] {
        let items = json!([
            {"cluster": "c", "code": 503, "api": "/apis/m/v1", "cause": "down", "count": 900},
            {"cluster": "c", "code": 504, "cause": "no response", "count": own},
        ]);
        let health = status(json!({}), json!({"errors": {"items": items}})).await;
        assert_eq!(health["needsAttention"], expected);
        assert!(
            health
                .to_string()
                .contains("900 x 503 from /apis/m/v1 of c")
        );
    }
}

#[tokio::test]
async fn failing_writes_need_attention_only_if_the_replicas_see_several_clients() {
    let errors = |client: &str, count: u64| {
        json!({"items": [], "failingWrites": [{"cluster": "c", "request": "create pods",
            "count": count, "clients": [client], "webhook": "a.example.com"}]})
    };
    let first = errors("jane", 3);
    for (second, needs_attention, text) in [
        (errors("joe", 1), false, "none in 5 minutes"),
        (errors("jane", 97), false, "100 failures in a row, for jane"),
        (
            errors("joe\nfix: \u{1b}[2J", 2),
            true,
            "create pods in c cannot call the webhook a.example.com: \
             5 failures in a row, for jane, joe?fix: ?[2J",
        ),
    ] {
        let merged = fleet::merged("/admin/v1/errors", &[("a", &first), ("b", &second)]);
        let health = status(json!({}), json!({"errors": merged})).await;
        assert_eq!(health["needsAttention"], needs_attention, "{text}");
        let line = Line::deserialize(&health["sections"][6]["lines"][0]).unwrap();
        assert!(line.text.ends_with(text), "{}", line.text);
    }
}

#[tokio::test]
async fn a_feed_that_guards_do_without_needs_no_attention() {
    for (state, reason, expected) in [
        ("unproven", "guards", false),
        ("tooLarge", "guards", false),
        ("tooLarge", "policy", true),
        ("lagging", "guards", true),
    ] {
        let mut feed = json!(sluice_cache::FeedStatus::default());
        feed["state"] = json!(state);
        feed["reason"] = json!(reason);
        let health = status(json!({}), json!({"cache": {"items": [feed]}})).await;
        assert_eq!(health["needsAttention"], expected, "{state} {reason}");
    }
}

#[tokio::test]
async fn a_warning_about_etcd_names_the_largest_resources_of_its_cluster() {
    let cluster = |name: &str, size: u64| {
        let mut status = json!(sluice_policy::overload::Status::default());
        status["cluster"] = json!(name);
        status["etcd"] = json!({"sizeBytes": size, "quotaBytes": 100});
        status
    };
    let report = |creator: &str, created: u64| {
        json!({"stored": {"largest": [
            {"cluster": "full", "name": "reports", "objects": 1200, "bytes": 70,
                "creator": creator, "createdBytes": created},
            {"cluster": "full", "name": "events", "objects": 9},
            {"cluster": "roomy", "name": "pods", "objects": 5},
        ]}})
    };
    let replicas = [("a", &report("jane", 1)), ("b", &report("scanner", 9))];
    let routes = json!({
        "overload": {"items": [cluster("full", 95), cluster("roomy", 5)]},
        "report": fleet::merged("/admin/v1/report", &replicas),
    });
    let health = status(json!({}), routes).await;
    let lines = &health["sections"][5]["lines"];
    assert_eq!(
        lines[0]["text"],
        "full: 95 B of 100 B; 95% of the quota is used\n\
         large: reports (objects: 1,200, 70 B), main creator scanner\n\
         large: events (objects: 9)"
    );
    assert_eq!(lines[1]["text"], "roomy: 5 B of 100 B");
}

#[tokio::test]
async fn a_gateway_without_its_rights_is_not_told_to_set_etcds_quota() {
    for (section, is_advised) in [("Access", false), ("Host", true)] {
        let mut routes = problem_in(section);
        routes["overload"] = json!({"items": []});
        routes["metastore"] = json!({});
        let health = status(json!({}), routes).await;
        assert_eq!(health.to_string().contains("set spec.etcd"), is_advised);
    }
}

#[tokio::test]
async fn a_restart_that_would_fail_is_not_advised() {
    for (section, is_advised) in [("Reload", false), ("Host", true)] {
        let health = status(json!({"restartNeeded": true}), problem_in(section)).await;
        assert_eq!(health.to_string().contains("restart to apply"), is_advised);
    }
}

#[tokio::test]
async fn each_replica_has_its_own_version() {
    let new = json!({"version": "2"});
    for (other, expected) in [
        (&new, "2 of 2 ready, version 2"),
        (
            &json!({}),
            "2 of 2 ready; version 2 on a; version unknown on b",
        ),
    ] {
        let config = fleet::merged("/admin/v1/config", &[("a", &new), ("b", other)]);
        let health = status(config.unwrap(), json!({})).await;
        assert_eq!(health["sections"][0]["lines"][0]["text"], expected);
        assert_eq!(health["readiness"][1]["version"], other["version"]);
    }
}

#[tokio::test]
async fn only_an_open_breaker_is_told_to_ramp() {
    for (phase, is_told) in [("open", true), ("ramp", false)] {
        let breaker = json!({
            "scope": "client", "name": "a", "phase": phase, "admittingPercent": 0,
            "sinceSeconds": 0, "refused": 0, "by": "operator",
        });
        let health = status(json!({}), json!({"breakers": {"items": [breaker]}})).await;
        let text = health.to_string();
        assert!(text.contains("breaker reset"), "{text}");
        assert_eq!(text.contains("breaker ramp"), is_told, "{text}");
    }
}

#[tokio::test]
async fn a_breaker_says_whether_it_spares_leases() {
    for (scope, heartbeats, is_spared) in [
        ("client", None, true),
        ("client", Some("stop"), false),
        ("endpoint", None, false),
    ] {
        let breaker = json!({
            "scope": scope, "name": "a", "phase": "open", "admittingPercent": 0,
            "sinceSeconds": 0, "refused": 0, "by": "operator", "heartbeats": heartbeats,
        });
        let health = status(json!({}), json!({"breakers": {"items": [breaker]}})).await;
        let text = health.to_string();
        assert!(text.contains("admits 0%"), "{text}");
        assert_eq!(text.contains("plus Lease renewals"), is_spared, "{text}");
    }
}

fn mass_deletion(user: &str, deleted: u64, batch: &str) -> Value {
    json!({"items": [], "massDeletions": [{
        "cluster": "prod", "user": user, "kind": "Application.argoproj.io", "deleted": deleted,
        "remaining": 50 - deleted, "batches": [batch],
    }]})
}

/// The only line of the section `Deletions`.
async fn deletions_note(problems: Value) -> Line {
    let health = status(json!({}), json!({"problems": problems})).await;
    assert_eq!(health["needsAttention"], false);
    let mut sections = health["sections"].as_array().unwrap().iter();
    let section = sections.find(|it| it["name"] == "Deletions").unwrap();
    let [line] = <[Line; 1]>::deserialize(&section["lines"]).unwrap();
    line
}

#[tokio::test]
async fn a_mass_deletion_is_one_note_with_the_batches_of_all_replicas() {
    let a = mass_deletion("argo", 26, "0a");
    let b = mass_deletion("argo", 30, "0b");
    let quiet = json!({"items": []});
    let merged = fleet::merged("/admin/v1/problems", &[("c", &quiet), ("a", &a), ("b", &b)]);
    let mut merged = merged.unwrap();
    merged["items"] = json!([]);
    let note = deletions_note(merged).await;
    let text = "argo deleted 56 Application.argoproj.io in prod, which then had 20 left";
    assert_eq!(note.text, text);
    let fix = note.fix.unwrap();
    let commands = [
        "sluice breaker trip client argo --cluster prod --verb delete --reason 'mass deletion'",
        "sluice bin restore 0a 0b --target ~/.kube/config",
        "sluice bin list --user argo",
    ];
    assert_eq!(Vec::from_iter(fix.split('`').skip(1).step_by(2)), commands);
}

#[tokio::test]
async fn a_callers_name_cannot_change_the_commands() {
    for (user, argument) in [
        ("o'neil $(id)", r#""o'neil "'$(id)'"#),
        ("system:*", "USER"),
        ("a` or `b", "USER"),
        ("a\nfix: b", "USER"),
        ("--help", "USER"),
    ] {
        let note = deletions_note(mass_deletion(user, 30, "0a")).await;
        assert!(!note.text.contains('\n'));
        let fix = note.fix.unwrap();
        assert!(
            fix.contains(&format!("client {argument} --cluster")),
            "{fix}"
        );
        assert!(fix.contains(&format!("--user {argument}`")), "{fix}");
    }
}

/// One replica's response. Of a demand of 100 seats, `namespace` has this many.
fn overloaded(namespace: &str, demand: u64) -> Value {
    let account = format!("system:serviceaccount:{namespace}:job");
    json!({"items": [{
        "cluster": "prod", "policy": "default", "overloaded": true, "endpoints": [],
        "lanes": [{"lane": "workload", "running": 0, "waiting": 20, "admitted": 0, "queued": 0, "rejected": 0}],
        "clients": [{"client": account, "seats": 0, "waiting": 1, "demand": 1}],
        "demand": 100,
        "namespaces": [{"namespace": namespace, "demand": demand}],
    }]})
}

/// The first line of the section `Apiservers`.
async fn overload_line(first: Value, second: Value) -> Line {
    let merged = fleet::merged("/admin/v1/overload", &[("a", &first), ("b", &second)]);
    let health = status(json!({}), json!({"overload": merged})).await;
    Line::deserialize(&health["sections"][1]["lines"][0]).unwrap()
}

#[tokio::test]
async fn the_namespace_with_most_of_all_replicas_load_is_named_with_its_trip() {
    let found = overload_line(overloaded("ci", 100), overloaded("ci", 40)).await;
    assert!(found.needs_attention);
    assert_eq!(
        found.text,
        "prod is overloaded; the service accounts of namespace ci send 70% of its load"
    );
    assert_eq!(
        found.fix.unwrap(),
        "to stop them all, run `sluice breaker trip client 'system:serviceaccount:ci:*' --cluster prod --reason overload`"
    );
    let found = overload_line(overloaded("ci", 90), overloaded("web", 90)).await;
    assert_eq!(found.text, "prod is overloaded");
}

#[tokio::test]
async fn a_hold_for_memory_shows_beside_a_replica_that_reports_no_memory() {
    let old = json!({"items": [{
        "cluster": "prod", "policy": "default", "overloaded": false,
        "endpoints": [], "lanes": [], "clients": [],
    }]});
    let health = status(json!({}), json!({"overload": old})).await;
    assert_eq!(health["needsAttention"], false);
    assert!(!health.to_string().contains("memory"), "{health}");

    let mut new = old.clone();
    new["items"][0]["memory"] = json!({
        "mode": "enforce", "heldClients": ["jane"], "heldCount": 1,
        "apiservers": [{"endpoint": "x", "usedBytes": 70, "limitBytes": 100}],
    });
    let merged = fleet::merged("/admin/v1/overload", &[("a", &old), ("b", &new)]);
    let health = status(json!({}), json!({"overload": merged})).await;
    assert_eq!(health["needsAttention"], true);
    assert_eq!(
        health["sections"][1]["lines"][0]["text"],
        "memory of prod: 70 B of 100 B at x; holding back jane"
    );
}

#[tokio::test]
async fn apiservers_are_named_only_if_their_versions_differ() {
    for (versions, expected) in [
        ([None, None], "2 of 2 ready"),
        ([Some("v1"), Some("v1")], "2 of 2 ready, version v1"),
        (
            [Some("v1"), None],
            "2 of 2 ready; version unknown on b; version v1 on a",
        ),
    ] {
        let rows = ["a", "b"].into_iter().zip(versions).map(|(name, version)| {
            json!({"cluster": "c", "endpoint": name, "probe": "ready", "version": version})
        });
        let routes = json!({"endpoints": {"items": Vec::from_iter(rows)}});
        let health = status(json!({}), routes).await;
        assert_eq!(health["sections"][1]["lines"][0]["text"], expected);
    }
}
