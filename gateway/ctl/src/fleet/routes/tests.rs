//! The arithmetic of merged responses.

use serde_json::{Value, json};

use super::{Part, Route};

/// The responses of replicas `a`, `b` and `c`.
fn merge(route: &str, responses: &[Value]) -> Value {
    let named = ["a", "b", "c"].into_iter().zip(responses);
    let parts: Vec<_> = named.map(|(name, value)| Part::new(name, value)).collect();
    let route = Route::of(&format!("/admin/v1/{route}"));
    route.merge(&parts).unwrap()
}

#[test]
fn the_heaviest_client_overall_is_the_heaviest_on_no_replica() {
    let list = |own: &str, load: f64| {
        let items = json!([{"client": own, "load": 2.0}, {"client": "spread", "load": load}]);
        json!({"total": 2, "evicted": 1, "items": items})
    };
    let merged = merge(
        "clients?limit=1",
        &[list("x", 1.1), list("y", 1.2), list("z", 0.1)],
    );
    let items = json!([{"client": "spread", "load": 2.4}]);
    assert_eq!(merged, json!({"total": 4, "evicted": 3, "items": items}));
    assert!(
        Route::of("/admin/v1/clients?limit=1")
            .path
            .contains("limit=10000")
    );
}

#[test]
fn counts_are_summed_but_percentiles_peaks_and_sources_are_not() {
    let client = |n: u64, latency: [f64; 3], baseline: Value| {
        json!({
            "load": n as f64, "requests": n, "sources": n, "firstSeen": n, "lastSeen": n,
            "topRequest": format!("top {n}"), "peaks": {"lists": n}, "baseline": baseline,
            "anomaly": (n == 3).then(|| json!({"reason": "flood", "factor": null})), "newField": n,
            "rows": [{"verb": "list", "requests": n, "peakPerSecond": n, "latencySeconds": latency, "lists": {"total": n}}],
        })
    };
    let parts = [
        client(1, [0.1, 0.2, 0.9], json!({"load": 1.5})),
        client(3, [0.3, 0.4, 0.5], Value::Null),
        client(2, [0.0; 3], json!({"load": 2.0})),
    ];
    let expected = json!({
        "load": 6.0, "requests": 6, "sources": 3, "firstSeen": 1, "lastSeen": 3,
        "topRequest": "top 3", "peaks": {"lists": 3}, "baseline": {"load": 3.5},
        "anomaly": {"reason": "flood (on b)", "factor": null}, "newField": 1,
        "rows": [{"verb": "list", "requests": 6, "peakPerSecond": 3, "latencySeconds": [0.3, 0.4, 0.9], "lists": {"total": 6}}],
    });
    assert_eq!(merge("client?name=x", &parts), expected);
}

#[test]
fn a_denial_that_several_replicas_made_is_one_row() {
    let denial = |name: &str, count: u64, first: u64, last: u64| json!({"guard": "g", "name": name, "count": count, "firstMs": first, "lastMs": last});
    let parts = [
        json!({"denials": [denial("shop", 2, 10, 20)]}),
        json!({"denials": [denial("bank", 1, 40, 40), denial("shop", 1, 30, 30)]}),
        // An earlier release has no such field.
        json!({}),
    ];
    let mut expected = json!([denial("bank", 1, 40, 40), denial("shop", 3, 10, 30)]);
    expected[0]["replicas"] = json!(["b"]);
    expected[1]["replicas"] = json!(["a", "b"]);
    assert_eq!(merge("guards", &parts)["denials"], expected);
}

#[test]
fn a_series_has_only_steps_that_every_replica_could_report() {
    let traffic = |times: &[u64]| {
        let points = times
            .iter()
            .map(|it| json!({"time": it, "ratePerSecond": 1.0}));
        json!({"recent": {"points": Value::from_iter(points)}})
    };
    let parts = [traffic(&[0, 2, 4]), traffic(&[2, 4, 6]), traffic(&[4, 6])];
    let points = json!([{"time": 2, "ratePerSecond": 2.0}, {"time": 4, "ratePerSecond": 3.0}]);
    assert_eq!(merge("traffic", &parts)["recent"]["points"], points);
}

#[test]
fn shared_latches_and_overrides_appear_once() {
    let grant = json!({"name": "db", "expiresMs": 9, "used": false});
    let guards = json!({
        "items": [{"name": "g", "denied": 2, "latch": {"sinceMs": 5}}],
        "overrides": [grant, grant], "shared": ["prod"],
    });
    let mut stale = guards.clone();
    stale["sharedErrors"] = json!({"prod": "timeout"});
    let all = ["a", "b", "c"];
    let grant = json!({"name": "db", "expiresMs": 9, "used": false, "replicas": all});
    let expected = json!({
        "items": [{"name": "g", "denied": 6, "latch": {"sinceMs": 5, "replicas": all}, "replicas": all}],
        "overrides": [grant, grant], "shared": ["prod"], "sharedErrors": {"prod": "timeout (on b)"},
    });
    assert_eq!(merge("guards", &[guards.clone(), stale, guards]), expected);
}

#[test]
fn differences_between_replicas_stay_visible() {
    let breaker = |phase: &str| json!({"items": [{"name": "x", "phase": phase, "refused": 1}]});
    let merged = merge("breakers", &["open", "ramp", "open"].map(breaker));
    let expected = json!([
        {"name": "x", "phase": "open", "refused": 2, "replicas": ["a", "c"]},
        {"name": "x", "phase": "ramp", "refused": 1, "replicas": ["b"]},
    ]);
    assert_eq!(merged["items"], expected);

    let feed = |state: &str| json!({"items": [{"state": state, "objects": 7, "hits": 2}]});
    let merged = merge("cache", &["ready", "loading"].map(feed));
    assert_eq!(
        merged["items"],
        json!([{"state": "loading", "objects": 7, "hits": 4}])
    );

    let config = |digest: &str| json!({"rulesDigest": digest});
    assert_eq!(
        merge("config", &["1", "2"].map(config))["rulesDiffer"],
        true
    );
    assert_eq!(
        merge("config", &["1", "1"].map(config))["rulesDiffer"],
        false
    );
}

#[test]
fn the_recycle_bin_is_listed_newest_first() {
    let bin = |time: &str| json!({"items": [{"time": time}]});
    let times = ["2026-01-01T00:00:00Z", "2026-01-01T00:00:00.5Z"];
    let expected = json!([{"time": times[1], "replica": "b"}, {"time": times[0], "replica": "a"}]);
    assert_eq!(merge("bin", &times.map(bin))["items"], expected);
}

#[test]
fn what_only_some_replicas_have_is_named() {
    let with = json!({"verdict": "admit", "rules": [{"rule": "a/b", "mode": "enforce"}]});
    let without = json!({"verdict": "admit", "rules": []});
    let merged = merge("explain", &[with.clone(), without, with.clone()]);
    let expected = "replicas differ: rule a/b enforce on a, c, but not on b";
    assert_eq!(merged["differences"], json!([expected]));
    assert_eq!(
        merge("explain", &[with.clone(), with]).get("differences"),
        None
    );

    let cache =
        |state| json!({"authorization": [{"cluster": "prod", "state": state, "reviews": 2}]});
    let merged = merge("cache", &["ready", "fallback"].map(cache));
    let expected = json!([{"cluster": "prod", "state": "fallback", "reviews": 4}]);
    assert_eq!(merged["authorization"], expected);
    let expected = "replicas differ: local authorization prod fallback on b, but not on a";
    assert_eq!(merged["differences"], json!([expected]));
}

#[test]
fn a_feed_that_only_some_replicas_need_is_a_difference_only_if_it_fails() {
    for (state, differs) in [("ready", false), ("loading", false), ("lagging", true)] {
        let feed = json!({"items": [{"resource": "pods", "state": state}]});
        let merged = merge("cache", &[feed, json!({"items": []})]);
        assert_eq!(merged.get("differences").is_some(), differs, "{state}");
    }
}

#[test]
fn a_rule_with_another_limit_on_one_replica_is_named() {
    let explained = |limit: &str, tokens: u64| {
        let rate = json!({"limit": limit, "tokens": tokens, "burst": 5});
        json!({"rules": [{"rule": "a/b", "rate": rate, "volumes": [], "sendTo": []}]})
    };
    let merged = merge("explain", &[explained("1/s", 0), explained("9/s", 0)]);
    let expected = "replicas differ: rule a/b 1/s burst=5 on a, but not on b";
    assert_eq!(merged["differences"][0], expected);
    let merged = merge("explain", &[explained("1/s", 0), explained("1/s", 5)]);
    assert_eq!(merged.get("differences"), None);
}

#[test]
fn an_endpoint_that_is_drained_on_one_replica_is_named() {
    let list = |breaker: &str| json!({"items": [{"endpoint": "x", "breaker": breaker}]});
    let merged = merge("endpoints", &["open", "closed"].map(list));
    let expected = "replicas differ: endpoint x open on a, but not on b";
    assert_eq!(merged["differences"][0], expected);
}

#[test]
fn a_healthy_metastore_does_not_hide_an_unhealthy_one() {
    let status = |problem: Option<&str>| json!({"store": {"replica": {"problem": problem}}});
    let merged = merge("metastore", &[None, Some("no leader")].map(status));
    assert_eq!(merged["replica"], "b");
    let expected = "replicas differ: metastore no leader on b, but not on a";
    assert_eq!(merged["differences"], json!([expected]));
    assert_eq!(
        merge("metastore", &[None, None].map(status))["replica"],
        "a"
    );
}

#[test]
fn an_anomaly_has_the_reason_of_its_highest_factor() {
    let client = |factor| json!({"anomaly": {"reason": format!("{factor}x"), "factor": factor}});
    let merged = merge("client?name=x", &[20, 40].map(client));
    let expected = json!({"reason": "40x (on b, a)", "factor": 40});
    assert_eq!(merged["anomaly"], expected);
}

#[test]
fn waits_add_up_by_reason() {
    let wait = |reason: &str, count: u64| json!({"reason": reason, "waiting": count, "admitted": count, "rejected": count, "cancelled": count});
    let parts = [
        // An earlier release reports none.
        json!({"items": [{"cluster": "prod"}]}),
        json!({"items": [{"cluster": "prod", "waits": [wait("limit", 1), wait("reserve", 2)]}]}),
        json!({"items": [{"cluster": "prod", "waits": [wait("reserve", 4)]}]}),
    ];
    let expected = json!([wait("limit", 1), wait("reserve", 6)]);
    assert_eq!(merge("overload", &parts)["items"][0]["waits"], expected);
}

#[test]
fn an_apiserver_has_the_least_room_that_any_replica_has_read() {
    let overload = |apiserver: Value, held: &[&str], count: u64| {
        let memory = json!({
            "mode": "enforce", "apiservers": [apiserver], "heldClients": held, "heldCount": count,
            "delayed": 3, "rejected": 2, "wouldHold": 1,
        });
        json!({"items": [{"cluster": "prod", "memory": memory, "notes": ["no quota"]}]})
    };
    let apiserver = |used: u64, limit: u64, error: Option<&str>| json!({"endpoint": "x", "usedBytes": used, "limitBytes": limit, "error": error});
    let parts = [
        // An earlier release has neither field.
        json!({"items": [{"cluster": "prod"}]}),
        overload(apiserver(60, 90, None), &["jane"], 20),
        overload(apiserver(70, 100, Some("timeout")), &["jane", "bob"], 30),
    ];
    let memory = json!({
        "mode": "enforce", "apiservers": [apiserver(70, 90, Some("timeout (on c)"))],
        "heldClients": ["bob", "jane"], "heldCount": 30, "delayed": 6, "rejected": 4, "wouldHold": 2,
    });
    let expected = json!([{"cluster": "prod", "memory": memory, "notes": ["no quota"]}]);
    assert_eq!(merge("overload", &parts)["items"], expected);
}
