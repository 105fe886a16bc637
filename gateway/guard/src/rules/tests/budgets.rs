//! `disruptionBudget`.

use super::*;

const PODS_PATH: &str = "/api/v1/namespaces/shop/pods";

fn pod(number: u32) -> Value {
    let pod = critical(object("shop", &format!("db-{number}")));
    let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
    with(
        with(pod, "metadata/labels/app", json!("db")),
        "status",
        status,
    )
}

fn budget(selector: Value, healthy: i64, desired: i64) -> Value {
    let allowed = (healthy - desired).max(0);
    let status = json!({"currentHealthy": healthy, "desiredHealthy": desired, "disruptionsAllowed": allowed});
    with(
        with(object("shop", "db"), "spec/selector", selector),
        "status",
        status,
    )
}

fn rig(selector: Value, healthy: i64, desired: i64) -> Rig {
    let mut rig = Rig::new(&[spec(RuleSpec::DisruptionBudget)]);
    rig.cluster
        .feed("poddisruptionbudgets", &budget(selector, healthy, desired));
    rig
}

fn db() -> Value {
    json!({"matchLabels": {"app": "db"}})
}

#[test]
fn reservations_hold_while_the_status_lags_and_end_when_pods_are_replaced() {
    let mut rig = rig(db(), 5, 3);
    rig.cluster.list(PODS_PATH, &[0, 1, 2, 3, 4].map(pod));
    allowed(rig.delete(PODS, &pod(0)));
    let second = rig.delete(PODS, &pod(1));
    denied(rig.delete(PODS, &pod(2)), "reserved");
    allowed(rig.delete(PODS, &pod(0)));
    rig.guards.ledger().release(&second.receipt);
    allowed(rig.delete(PODS, &pod(2)));
    denied(rig.delete(PODS, &pod(1)), "reserved");
    rig.cluster.list(PODS_PATH, &[1, 3, 4, 5].map(pod));
    allowed(rig.delete(PODS, &pod(1)));
    denied(rig.delete(PODS, &pod(3)), "reserved");
}

#[test]
fn selectors_match_as_in_kubernetes() {
    let expression = |operator: &str, values: &[&str]| json!({"matchExpressions": [{"key": "app", "operator": operator, "values": values}]});
    for (selector, covers) in [
        (Value::Null, false),
        (json!({}), true),
        (db(), true),
        (json!({"matchLabels": {"app": "db", "tier": "a"}}), false),
        (expression("In", &["web", "db"]), true),
        (expression("NotIn", &["db"]), false),
        (expression("Exists", &[]), true),
        (expression("DoesNotExist", &[]), false),
    ] {
        let decision = rig(selector.clone(), 3, 3).delete(PODS, &pod(0));
        assert_eq!(decision.denial.is_some(), covers, "{selector}");
    }
}

#[test]
fn the_index_follows_the_feed_and_a_cold_feed_is_read_live() {
    let mut rig = rig(db(), 3, 3);
    denied(rig.delete(PODS, &pod(0)), "needs 3 healthy pods and has 3");
    let other = budget(json!({"matchLabels": {"app": "web"}}), 3, 3);
    rig.cluster.feed("poddisruptionbudgets", &other);
    allowed(rig.delete(PODS, &pod(0)));
    rig.cluster = Cluster::default();
    let path = "/apis/policy/v1/namespaces/shop/poddisruptionbudgets";
    rig.cluster.list(path, &[budget(db(), 4, 3)]);
    denied(
        rig.delete_all(PODS, &[pod(0), pod(1)]),
        "needs 3 healthy pods and has 4",
    );
    allowed(rig.delete(PODS, &pod(0)));
}

#[test]
fn pods_that_are_not_ready_follow_the_eviction_rules() {
    let unready = with(pod(0), "status/conditions", json!([]));
    allowed(rig(db(), 3, 3).delete(PODS, &unready));
    denied(rig(db(), 2, 3).delete(PODS, &unready), "has 2");
    allowed(rig(db(), 2, 3).delete(PODS, &with(unready, "status/phase", json!("Pending"))));
}
