//! `explicitReplicas`: replicas change only to the value that an annotation confirms.
//!
//! A confirmation is for one change. The annotation outlives that change, and a rollback can bring
//! an old one back, so such stale confirmations are recognized and do not count.

use serde_json::Value;

use super::ledger::LedgerState;
use super::object::{
    Labelled as _, annotation, controller, items, replicas, scaling_deletes_claims, text, uid,
};
use super::operation::Operation;
use super::table::{Finding, Guard};
use super::update::Change;

const CONFIRM: &str = "sluice.io/confirm-replicas";

/// The annotation's place in an entry of `managedFields`.
const CONFIRM_FIELD: &str = "/fieldsV1/f:metadata/f:annotations/f:sluice.io~1confirm-replicas";

pub(super) struct ReplicasRule {
    pub(super) exempt_autoscalers: bool,
    pub(super) allow_increase: bool,
}

impl ReplicasRule {
    /// `stale` is the confirmation that the ledger knows to be stale for this object.
    pub(super) fn check<'g>(
        &self,
        guard: &'g Guard,
        op: &Operation<'_>,
        change: Change<'_>,
        stale: Option<i64>,
    ) -> Option<Finding<'g>> {
        let Change { old, new } = change;
        let is_autoscaler = op.is_by_controller(&["horizontal-pod-autoscaler"]);
        let is_increase = replicas(old).is_some() && replicas(new) > replicas(old);
        if replicas(old) == replicas(new)
            || (self.exempt_autoscalers && is_autoscaler)
            || (self.allow_increase && is_increase)
            || is_by_owner(op, old)
        {
            return None;
        }
        let Some(to) = replicas(new) else {
            return Some(Finding::new(guard, "it removes spec.replicas".to_owned()));
        };
        let is_stale = confirmed(old) == Some(to) && (stale == Some(to) || is_restored(old));
        if confirmed(new) == Some(to) && !is_stale {
            return None;
        }
        let from = replicas(old).map_or("unset".to_owned(), |it| it.to_string());
        let mut problem = format!("it changes replicas from {from} to {to} without confirmation");
        if is_stale {
            problem += " (the annotation is left from an earlier change)";
        }
        if replicas(new) < replicas(old) && scaling_deletes_claims(old) {
            problem += ", which would also delete the claims of the removed pods";
        }
        let remedy = format!("To confirm, run: {}", confirm_command(op, old, to));
        Some(Finding::new(guard, problem).remedy(remedy))
    }
}

fn confirmed(object: &Value) -> Option<i64> {
    annotation(object, CONFIRM)?.parse().ok()
}

/// Whether a controller scales a replica set that it manages, which inherits the labels of its pod
/// template. An owner reference does not say which user the controller is. For a Deployment that is
/// at least never a person; for other owners it can be anybody.
fn is_by_owner(op: &Operation<'_>, object: &Value) -> bool {
    let is_set =
        op.resource.is("apps", "replicasets") || op.resource.is("", "replicationcontrollers");
    is_set
        && controller(object)
            .is_some_and(|it| op.is_by_program() || text(it, "/kind") != "Deployment")
}

/// Whether `kubectl rollout undo` wrote the annotation. It is the one kubectl command that writes
/// annotations as the manager `kubectl` without applying. Unlike the ledger, every replica sees this.
fn is_restored(object: &Value) -> bool {
    items(object, "/metadata/managedFields")
        .iter()
        .any(|entry| {
            (text(entry, "/manager"), text(entry, "/operation")) == ("kubectl", "Update")
                && entry.pointer(CONFIRM_FIELD).is_some()
        })
}

/// Notes whether an allowed update leaves a stale confirmation behind.
pub(super) fn track(book: &mut LedgerState, old: &Value, new: &Value, now: u64) {
    if let Some(is_stale) = staleness(old, new) {
        book.set_stale_confirmation(uid(old), confirmed(new).filter(|_| is_stale), now);
    }
}

/// Whether the confirmation is stale after an update; `None` if that stays as it was.
pub(super) fn staleness(old: &Value, new: &Value) -> Option<bool> {
    if confirmed(old) != confirmed(new) {
        // A rollback restores the annotations together with the pod template.
        let has_new_template = old.pointer("/spec/template") != new.pointer("/spec/template");
        return Some(has_new_template && confirmed(new) != replicas(new));
    }
    // The confirmed change was made, and the replicas now move on.
    (confirmed(old) == replicas(old) && replicas(old) != replicas(new)).then_some(true)
}

pub(super) fn confirm_command(op: &Operation<'_>, object: &Value, replicas: i64) -> String {
    let arguments = op.arguments(object.name());
    let set = format!("kubectl annotate {arguments} {CONFIRM}={replicas} --overwrite");
    // Writing the same value again would change nothing, and leave a stale confirmation stale.
    if confirmed(object) == Some(replicas) {
        format!("kubectl annotate {arguments} {CONFIRM}- && {set}")
    } else {
        set
    }
}
