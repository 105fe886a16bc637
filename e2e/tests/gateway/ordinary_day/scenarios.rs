//! What happens during the day, and how each part must end.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use super::cluster::{Cluster, DRAINED, DYING, GRACE, LIMIT, STEADY, succeeds};
use super::objects::{
    self, AUTOSCALERS, BUDGETS, DEPLOYMENTS, JOBS, NEW, OLD, PODS, REPLICA_SETS, STATEFUL_SETS,
    has_condition,
};

/// The HorizontalPodAutoscaler controller applies its bounds without any metrics.
pub(super) async fn autoscale(cluster: &Cluster) {
    let app = "scaled";
    deploy(cluster, DEPLOYMENTS, app, 2, STEADY).await;
    let autoscaler = |replicas| objects::autoscaler(app, replicas);
    cluster.create(AUTOSCALERS, &autoscaler(4)).await;
    until_pods(cluster, app, &[running(OLD, STEADY, 4)]).await;
    cluster.patch(AUTOSCALERS, app, &autoscaler(1)).await;
    until_pods(cluster, app, &[running(OLD, STEADY, 1)]).await;
}

pub(super) async fn roll_deployment(cluster: &Cluster) {
    let app = "web";
    deploy(cluster, DEPLOYMENTS, app, 3, STEADY).await;
    cluster.patch(DEPLOYMENTS, app, &objects::new_image()).await;
    until_pods(cluster, app, &[running(NEW, STEADY, 3)]).await;
    let path = format!("{REPLICA_SETS}?labelSelector=app%3D{app}");
    let is_pruned = |list: &Value| items(list).len() == 1;
    cluster.until("one ReplicaSet", &path, is_pruned).await;
}

/// The rollout has to delete the only pod, which its budget would not let anyone evict.
pub(super) async fn roll_stateful_set(cluster: &Cluster) {
    let app = "db";
    deploy(cluster, STATEFUL_SETS, app, 1, STEADY).await;
    if cluster.is_enforcing() {
        // The day proves nothing unless the guards are active.
        cluster
            .assert_denied(PODS, "db-0", "disruptionBudget")
            .await;
        cluster
            .assert_denied(STATEFUL_SETS, app, "scaleBeforeDelete")
            .await;
    }
    cluster
        .patch(STATEFUL_SETS, app, &objects::new_image())
        .await;
    until_pods(cluster, app, &[running(NEW, STEADY, 1)]).await;
}

/// All pods of the budget are on the node that dies. They stay terminating until it returns.
pub(super) async fn lose_node(cluster: &Cluster) {
    let app = "stranded";
    deploy(cluster, DEPLOYMENTS, app, 2, DYING).await;
    cluster.allow(STEADY, app).await;
    cluster.kubelet(DYING).kill();
    let stranded = (format!("{OLD} on {DYING}: terminating"), 2);
    until_pods(cluster, app, &[stranded, running(OLD, STEADY, 2)]).await;
}

/// The budget makes the second eviction wait for the first pod's replacement.
pub(super) async fn drain_node(cluster: &Cluster) {
    let app = "evicted";
    deploy(cluster, DEPLOYMENTS, app, 2, DRAINED).await;
    cluster.allow(STEADY, app).await;
    let timeout = format!("--timeout={LIMIT:?}");
    succeeds(cluster.kubectl.command(&["drain", DRAINED, &timeout])).await;
    until_pods(cluster, app, &[running(OLD, STEADY, 2)]).await;
}

pub(super) async fn finish_job(cluster: &Cluster) {
    let app = "report";
    cluster.allow(STEADY, app).await;
    cluster.create(JOBS, &objects::job(app)).await;
    let path = format!("{JOBS}/{app}");
    let is_complete = |job: &Value| has_condition(job, "Complete");
    cluster.until("a complete Job", &path, is_complete).await;
    // Set only now, so that the completion could be seen.
    let expiry = json!({"spec": {"ttlSecondsAfterFinished": 0}});
    cluster.patch(JOBS, app, &expiry).await;
    let is_gone = |status: &Value| status["code"] == 404;
    cluster.until("the Job's clean-up", &path, is_gone).await;
    until_pods(cluster, app, &[]).await;
}

pub(super) async fn upgrade_release(cluster: &Cluster) {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut find_helm = Command::new(package.join("../.ci/tool.sh"));
    find_helm.arg("helm");
    let helm = succeeds(find_helm).await;
    for image in [OLD, NEW] {
        let mut command = Command::new(helm.trim());
        command
            .env_clear()
            .env("HOME", cluster.dir.path())
            .env("KUBECONFIG", &cluster.kubectl.config)
            .args(["upgrade", "--install", "--wait", "released"])
            .arg(package.join("tests/gateway/ordinary_day/chart"))
            .arg(format!("--set=image={image}"))
            .arg(format!("--timeout={LIMIT:?}"));
        succeeds(command).await;
        until_pods(cluster, "released", &[running(image, STEADY, 2)]).await;
        let hook = (format!("{image} on {STEADY}: Succeeded"), 1);
        until_pods(cluster, "migration", &[hook]).await;
    }
}

/// The restart breaks every watch, and the trip outlasts the nodes' grace period. A rollout that an
/// administrator starts meanwhile finishes after the reset.
pub(super) async fn trip_and_recover(cluster: &mut Cluster) {
    let app = "resumed";
    deploy(cluster, DEPLOYMENTS, app, 1, STEADY).await;
    let is_enforcing = cluster.is_enforcing();
    if is_enforcing {
        cluster.breaker("trip").await;
        cluster.restart_gateway().await;
    }
    cluster.patch(DEPLOYMENTS, app, &objects::new_image()).await;
    if is_enforcing {
        tokio::time::sleep(GRACE + Duration::from_secs(2)).await;
        assert_eq!(cluster.kubelet(STEADY).list_pods().await, 429);
        cluster.breaker("reset").await;
    }
    assert_eq!(cluster.kubelet(STEADY).list_pods().await, 200);

    // Removing this node's taints shows that the node controller has checked all nodes again.
    cluster.kubelet(DYING).start();
    let is_back = |node: &Value| has_condition(node, "Ready") && node["spec"]["taints"].is_null();
    let path = format!("/api/v1/nodes/{DYING}");
    cluster.until("the node's return", &path, is_back).await;
    until_pods(cluster, "stranded", &[running(OLD, STEADY, 2)]).await;
    until_pods(cluster, app, &[running(NEW, STEADY, 1)]).await;
}

/// Creates a workload on `node` with a budget, and waits until the budget counts all its pods.
async fn deploy(cluster: &Cluster, collection: &str, app: &str, replicas: usize, node: &str) {
    cluster.allow(node, app).await;
    cluster.create(BUDGETS, &objects::budget(app)).await;
    let workload = objects::workload(app, replicas);
    cluster.create(collection, &workload).await;
    until_pods(cluster, app, &[running(OLD, node, replicas)]).await;
    let is_counted = |budget: &Value| budget["status"]["currentHealthy"] == replicas;
    let path = format!("{BUDGETS}/{app}");
    cluster.until("a current budget", &path, is_counted).await;
}

/// A pod's description as [`describe`] gives it, and how many such pods there are.
type Pods = (String, usize);

fn running(image: &str, node: &str, count: usize) -> Pods {
    (format!("{image} on {node}: Running"), count)
}

fn describe(pod: &Value) -> String {
    let text = |pointer| pod.pointer(pointer).and_then(Value::as_str).unwrap_or("-");
    let state = match text("/status/phase") {
        _ if !pod["metadata"]["deletionTimestamp"].is_null() => "terminating",
        "Running" if !has_condition(pod, "Ready") => "not ready",
        phase => phase,
    };
    let image = text("/spec/containers/0/image");
    let node = text("/spec/nodeName");
    format!("{image} on {node}: {state}")
}

/// Waits until `app` has exactly these pods.
async fn until_pods(cluster: &Cluster, app: &str, expected: &[Pods]) {
    let each = |(description, count): &Pods| vec![description.clone(); *count];
    let mut expected: Vec<String> = expected.iter().flat_map(each).collect();
    expected.sort();
    let what = format!("the pods of {app} to be {expected:?}");
    let path = format!("{PODS}?labelSelector=app%3D{app}");
    let check = |list: &Value| {
        let mut found: Vec<String> = items(list).iter().map(describe).collect();
        found.sort();
        (found == expected)
            .then_some(())
            .ok_or(format!("{found:?}"))
    };
    cluster.poll(&what, &path, check).await;
}

fn items(list: &Value) -> &[Value] {
    list["items"].as_array().unwrap()
}
