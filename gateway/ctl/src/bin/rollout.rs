//! Brings a workload back with the revisions that it was running.
//!
//! A Deployment adopts its ReplicaSets, which are created before it. A StatefulSet knows its current
//! revision only from its status. So one with a partition is first created with the earlier template
//! and a rollout that cannot advance, and is then updated.

use std::ops::Range;

use serde_json::Value;
use sluice_kube::Resource;
use sluice_kube::fields::{is_terminating, text};

use super::batch::{Entry, Key};
use super::plan::{DEPLOYMENT, REPLICA_SET, REVISION, STATEFUL_SET, Step};
use super::prepare::{is_controlled, remove, set};
use super::report::{Failure, Note, RestoreOutcome};
use super::step::{Run, is_unfinished};

const DEPLOYMENTS: Resource<'static> = Resource::new("apps", "v1", "deployments");
const PODS: Resource<'static> = Resource::new("", "v1", "pods");
const PARTITION: &str = "/spec/updateStrategy/rollingUpdate/partition";

fn number(object: &Value, pointer: &str) -> u64 {
    object.pointer(pointer).and_then(Value::as_u64).unwrap_or(0)
}

pub(super) fn has_replicas(object: &Value) -> bool {
    number(object, "/spec/replicas") > 0
}

pub(super) fn has_pods(object: &Value) -> bool {
    number(object, "/status/replicas") > 0
}

/// The ordinals of the pods that a StatefulSet had.
pub(super) fn ordinals(set: &Value) -> Range<u64> {
    let first = number(set, "/spec/ordinals/start");
    let count = number(set, "/spec/replicas").min(number(set, "/status/replicas"));
    first..first.saturating_add(count)
}

pub(super) fn is_paused(object: &Value) -> bool {
    object.pointer("/spec/paused") == Some(&Value::Bool(true))
}

fn is_partly_updated(set: &Value) -> bool {
    let current = text(set, "/status/currentRevision");
    has_replicas(set) && !current.is_empty() && current != text(set, "/status/updateRevision")
}

/// The ControllerRevision at which a StatefulSet's partition holds some of its pods.
pub(super) fn held_revision(key: &Key, object: &Value) -> Option<Key> {
    let is_held = key.group_kind() == STATEFUL_SET
        && number(object, PARTITION) > 0
        && is_partly_updated(object);
    let name = text(object, "/status/currentRevision");
    is_held.then(|| Key::of_kind(REVISION, &key.namespace, name))
}

/// The pod template in a ControllerRevision.
pub(super) fn template(revision: &Entry) -> Option<Value> {
    let mut template = revision.object()?.pointer("/data/spec/template")?.clone();
    remove(&mut template, "", &["$patch"]);
    Some(template)
}

impl Run<'_> {
    /// Gives a StatefulSet its first form, and notes a rollout that cannot come back as it was.
    pub(super) async fn prepare_rollout(
        &self,
        step: &Step,
        object: &mut Value,
        notes: &mut Vec<Note>,
    ) -> Result<(), Failure> {
        let key = &step.entry.key;
        if let Some(template) = self.plan.held_templates.get(key) {
            set(object, "/spec", "template", template.clone());
            Box::pin(self.hold_updated_pods(key, object)).await;
        } else if step.held_revision.is_some() && !step.is_named {
            return Err(Failure::RevisionMissing);
        } else if key.group_kind() == STATEFUL_SET
            && text(object, "/spec/updateStrategy/type") == "OnDelete"
            && is_partly_updated(object)
            && number(object, "/status/updatedReplicas") < number(object, "/spec/replicas")
        {
            notes.push(Note::NewestTemplate);
        } else if key.group_kind() == DEPLOYMENT
            && is_paused(object)
            && has_replicas(object)
            && !step.needs.iter().any(|it| it.group_kind() == REPLICA_SET)
        {
            notes.push(Note::Paused);
        }
        Ok(())
    }

    /// Keeps the earlier template from the pods above the partition, whose data may be upgraded.
    async fn hold_updated_pods(&self, key: &Key, object: &mut Value) {
        let replicas = number(object, "/spec/replicas");
        let partition = number(object, PARTITION).min(replicas);
        // No pod that outlived the set is replaced.
        set(
            object,
            "/spec/updateStrategy/rollingUpdate",
            "partition",
            replicas,
        );
        if text(object, "/spec/podManagementPolicy") != "Parallel" {
            // The controller waits for the first pod before it creates another.
            set(object, "/spec", "minReadySeconds", i32::MAX);
            return;
        }
        let first = number(object, "/spec/ordinals/start");
        for ordinal in first + partition..first + replicas {
            let path = PODS.object(&key.namespace, &format!("{}-{ordinal}", key.name));
            let pod = self.session.get(path).await;
            if !pod.is_ok_and(|pod| pod.as_ref().is_none_or(is_controlled)) {
                return;
            }
        }
        // Nothing else holds back a parallel set. With no pod there to adopt, this removes nothing.
        set(object, "/spec", "replicas", partition);
    }

    /// Updates a StatefulSet from its first form to the saved one, and returns it.
    pub(super) async fn finish_rollout(
        &self,
        entry: &Entry,
        saved: &Value,
        mut live: Value,
    ) -> Result<Value, Failure> {
        let fields = ["template", "replicas", "updateStrategy", "minReadySeconds"]
            .map(|it| (it, format!("/spec/{it}")));
        let is_final = fields
            .iter()
            .all(|(_, at)| live.pointer(at) == saved.pointer(at));
        if is_final || !self.plan.held_templates.contains_key(&entry.key) {
            return Ok(live);
        }
        while text(&live, "/status/currentRevision").is_empty() {
            let failure = Failure::Unobserved;
            self.session.pause_or_fail(&entry.key, failure).await?;
            let current = self.session.get(entry.path()).await?;
            live = current.ok_or(Failure::Vanished)?;
        }
        // Somebody may have scaled it up since.
        let replicas = number(&live, "/spec/replicas").max(number(saved, "/spec/replicas"));
        for (field, at) in fields {
            set(&mut live, "/spec", field, saved.pointer(&at).cloned());
        }
        set(&mut live, "/spec", "replicas", replicas);
        Ok(self.session.update(entry.path(), &live).await?)
    }

    /// Whether a Deployment exists that this restore has not made. It has revisions of its own.
    pub(super) async fn is_replaced(&self, deployment: &Key) -> Result<bool, Failure> {
        if let Some(item) = self.report.items.get(deployment) {
            return Ok(matches!(item.outcome, RestoreOutcome::Skipped(_)));
        }
        let path = DEPLOYMENTS.object(&deployment.namespace, &deployment.name);
        let live = self.session.get(path).await?;
        Ok(live.is_some_and(|it| !is_terminating(&it) && !is_unfinished(&it)))
    }
}
