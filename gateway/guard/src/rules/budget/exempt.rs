//! The deletions of ready pods that a budget does not limit.

use serde_json::Value;

use crate::rules::object::{
    Labelled as _, annotation, condition, controller, number, replicas, text, uid,
};
use crate::rules::operation::{Operation, Resource};
use crate::rules::reader::{ReadError, Reader};

/// The service accounts that delete the pods of tainted nodes.
pub(in crate::rules) const TAINT_CONTROLLERS: &[&str] =
    &["node-controller", "taint-eviction-controller"];

pub(super) async fn is_exempt(
    op: &Operation<'_>,
    pod: &Value,
    reader: &impl Reader,
) -> Result<bool, ReadError> {
    Ok(is_on_dead_node(op, pod, reader).await? || is_rollout(op, pod, reader).await?)
}

/// A node can be tainted before its pods are marked as not ready.
async fn is_on_dead_node(
    op: &Operation<'_>,
    pod: &Value,
    reader: &impl Reader,
) -> Result<bool, ReadError> {
    let name = text(pod, "/spec/nodeName");
    if name.is_empty() || !op.is_by_controller(TAINT_CONTROLLERS) {
        return Ok(false);
    }
    let node = reader
        .get(Resource::core("nodes").api().object("", name))
        .await?;
    Ok(node.is_none_or(|it| condition(&it, "Ready").is_none()))
}

/// Whether the pod's own controller deletes it to replace it. As in Kubernetes, the workload's
/// update strategy sets the pace of that. Scaling down is no rollout.
async fn is_rollout(
    op: &Operation<'_>,
    pod: &Value,
    reader: &impl Reader,
) -> Result<bool, ReadError> {
    let Some(reference) = controller(pod) else {
        return Ok(false);
    };
    let kind = text(reference, "/kind");
    let (plural, account) = match kind {
        "StatefulSet" => ("statefulsets", "statefulset-controller"),
        "ReplicaSet" => ("replicasets", "replicaset-controller"),
        "DaemonSet" => ("daemonsets", "daemon-set-controller"),
        _ => return Ok(false),
    };
    if !op.is_by_controller(&[account]) {
        return Ok(false);
    }
    let resource = sluice_kube::Resource::new("apps", "v1", plural);
    let owner = reader
        .get(resource.object(pod.namespace(), text(reference, "/name")))
        .await?;
    let Some(owner) = owner.filter(|it| uid(it) == text(reference, "/uid")) else {
        return Ok(false);
    };
    let is_replaced = match kind {
        "StatefulSet" => keeps_ordinal(&owner, pod),
        "ReplicaSet" => is_old_revision(&owner),
        _ => has_old_template(&owner, pod),
    };
    Ok(is_replaced == Some(true))
}

fn keeps_ordinal(set: &Value, pod: &Value) -> Option<bool> {
    let (_, suffix) = pod.name().rsplit_once('-')?;
    let ordinal: i64 = suffix.parse().ok()?;
    let start = number(set, "/spec/ordinals/start").unwrap_or(0);
    Some((start..start.saturating_add(replicas(set)?)).contains(&ordinal))
}

/// The Deployment wants more pods than this set is to keep, so another set makes up for them.
fn is_old_revision(set: &Value) -> Option<bool> {
    let desired = annotation(set, "deployment.kubernetes.io/desired-replicas")?;
    Some(desired.parse::<i64>().ok()? > replicas(set)?)
}

fn has_old_template(set: &Value, pod: &Value) -> Option<bool> {
    let current = annotation(set, "deprecated.daemonset.template.generation")?;
    Some(pod.label("pod-template-generation")? != current)
}
