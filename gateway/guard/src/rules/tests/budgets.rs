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
fn a_pod_that_is_not_ready_can_always_be_deleted() {
    let unready = with(pod(0), "status/conditions", json!([]));
    for healthy in [0, 2, 3] {
        allowed(rig(db(), healthy, 3).delete(PODS, &unready));
    }
}

#[test]
fn the_taint_controller_deletes_a_ready_pod_only_from_a_dead_node() {
    let pod = with(pod(0), "spec/nodeName", json!("n1"));
    for (ready, is_allowed) in [("True", false), ("Unknown", true), ("False", true)] {
        let mut rig = rig(db(), 1, 1);
        let node = json!({"status": {"conditions": [{"type": "Ready", "status": ready}]}});
        rig.cluster.live.insert("/api/v1/nodes/n1".to_owned(), node);
        denied(rig.delete(PODS, &pod), "needs 1 healthy");
        rig.user = controller("node-controller");
        assert_eq!(
            rig.delete(PODS, &pod).denial.is_none(),
            is_allowed,
            "{ready}"
        );
    }
}

#[test]
fn a_rollout_passes_an_exhausted_budget_and_a_scale_down_does_not() {
    let sized = |replicas: i64| with(object("shop", "db"), "spec/replicas", json!(replicas));
    let annotated = |key: &str, value: &str| {
        with(
            sized(0),
            &format!("metadata/annotations/{key}"),
            json!(value),
        )
    };
    let desired = "deployment.kubernetes.io~desired-replicas";
    let generation = "deprecated.daemonset.template.generation";
    for (kind, account, rolling, shrinking) in [
        ("StatefulSet", "statefulset-controller", sized(1), sized(0)),
        (
            "ReplicaSet",
            "replicaset-controller",
            annotated(desired, "1"),
            annotated(desired, "0"),
        ),
        (
            "DaemonSet",
            "daemon-set-controller",
            annotated(generation, "2"),
            annotated(generation, "1"),
        ),
    ] {
        let pod = with(
            owned(pod(0), kind, "db"),
            "metadata/labels/pod-template-generation",
            json!("1"),
        );
        let path = format!("/apis/apps/v1/namespaces/shop/{}s/db", kind.to_lowercase());
        for (owner, is_allowed) in [(rolling, true), (shrinking, false)] {
            let mut rig = rig(db(), 1, 1);
            rig.cluster.live.insert(path.clone(), owner);
            denied(rig.delete(PODS, &pod), "needs 1 healthy");
            rig.user = controller(account);
            assert_eq!(
                rig.delete(PODS, &pod).denial.is_none(),
                is_allowed,
                "{kind}"
            );
        }
    }
}

#[test]
fn a_budget_that_needs_no_pod_or_cannot_be_evaluated_holds_no_controller_back() {
    let scaled_to_zero = with(budget(db(), 3, 0), "status/disruptionsAllowed", json!(0));
    let mut rig = rig(db(), 0, 0);
    rig.cluster.feed("poddisruptionbudgets", &scaled_to_zero);
    for number in 0..3 {
        allowed(rig.delete(PODS, &pod(number)));
    }
    let unprocessed = with(scaled_to_zero.clone(), "metadata/generation", json!(1));
    rig.cluster.feed("poddisruptionbudgets", &unprocessed);
    denied(rig.delete(PODS, &pod(3)), "not been processed");
    let failed = with(
        scaled_to_zero,
        "status/conditions",
        json!([{"reason": "SyncFailed"}]),
    );
    rig.cluster.feed("poddisruptionbudgets", &failed);
    denied(rig.delete(PODS, &pod(3)), "cannot evaluate");
    rig.user = controller("job-controller");
    allowed(rig.delete(PODS, &pod(3)));
}
