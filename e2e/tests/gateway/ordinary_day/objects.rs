//! The objects of the scenarios. Every workload and pod is labelled critical.

use serde_json::{Value, json};

pub(super) const PODS: &str = "/api/v1/namespaces/default/pods";
pub(super) const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";
pub(super) const LIMIT_RANGES: &str = "/api/v1/namespaces/default/limitranges";
pub(super) const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
pub(super) const REPLICA_SETS: &str = "/apis/apps/v1/namespaces/default/replicasets";
pub(super) const STATEFUL_SETS: &str = "/apis/apps/v1/namespaces/default/statefulsets";
pub(super) const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
pub(super) const BUDGETS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
pub(super) const AUTOSCALERS: &str =
    "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";

pub(super) const OLD: &str = "app:1";
pub(super) const NEW: &str = "app:2";

fn labels(app: &str) -> Value {
    json!({"app": app, "sluice.io/critical": "true"})
}

/// Its pods run on the nodes that [`allows`] this app.
fn template(app: &str) -> Value {
    let spec =
        json!({"nodeSelector": {app: "allowed"}, "containers": [{"name": "app", "image": OLD}]});
    json!({"metadata": {"labels": labels(app)}, "spec": spec})
}

/// The patch that lets a node run the pods of `app`.
pub(super) fn allows(app: &str) -> Value {
    json!({"metadata": {"labels": {app: "allowed"}}})
}

/// A Deployment or a StatefulSet that keeps no old revisions, so that a rollout also deletes one.
pub(super) fn workload(app: &str, replicas: usize) -> Value {
    json!({
        "metadata": {"name": app, "labels": labels(app)},
        "spec": {
            "replicas": replicas, "revisionHistoryLimit": 0,
            "selector": {"matchLabels": {"app": app}}, "template": template(app),
        },
    })
}

/// The patch that starts a rollout.
pub(super) fn new_image() -> Value {
    json!({"spec": {"template": {"spec": {"containers": [{"name": "app", "image": NEW}]}}}})
}

pub(super) fn job(app: &str) -> Value {
    let mut template = template(app);
    template["spec"]["restartPolicy"] = json!("Never");
    json!({"metadata": {"name": app, "labels": labels(app)}, "spec": {"template": template}})
}

/// A PodDisruptionBudget that requires one ready pod.
pub(super) fn budget(app: &str) -> Value {
    let spec = json!({"minAvailable": 1, "selector": {"matchLabels": {"app": app}}});
    json!({"metadata": {"name": app}, "spec": spec})
}

pub(super) fn autoscaler(app: &str, replicas: usize) -> Value {
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": app});
    let spec = json!({"scaleTargetRef": target, "minReplicas": replicas, "maxReplicas": replicas});
    json!({"metadata": {"name": app}, "spec": spec})
}

/// It has ample room, but admits a pod only with the request that [`limit_range`] gives it.
pub(super) fn quota() -> Value {
    let hard = json!({"pods": "1000", "requests.cpu": "100"});
    json!({"metadata": {"name": "team"}, "spec": {"hard": hard}})
}

pub(super) fn limit_range() -> Value {
    let limit = json!({"type": "Container", "defaultRequest": {"cpu": "1m"}});
    json!({"metadata": {"name": "team"}, "spec": {"limits": [limit]}})
}

pub(super) fn has_condition(object: &Value, kind: &str) -> bool {
    let mut conditions = object["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten();
    conditions.any(|it| it["type"] == kind && it["status"] == "True")
}
