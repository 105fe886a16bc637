//! Decisions on updates: the object before and after.

use std::borrow::Cow;
use std::time::Duration;

use serde_json::Value;

use super::case::{Case, TrackedUpdate};
use super::copies::is_callers_copy;
use super::object::{is_terminating, number, uid};
use super::operation::Operation;
use super::table::{Finding, Guard, Guards, Rule};

/// An object before and after an update.
#[derive(Clone, Copy)]
pub(crate) struct Change<'a> {
    pub(crate) old: &'a Value,
    pub(crate) new: &'a Value,
}

impl Guards {
    /// `manager` is the field manager of the request and `options` its UpdateOptions, if known.
    pub(crate) fn examine_update<'a>(
        &'a self,
        op: &'a Operation<'a>,
        manager: Option<&str>,
        options: Option<&Value>,
        change: Change<'a>,
        now: Duration,
    ) -> Case<'a> {
        let Change { old, new } = change;
        let new = match op.subresource {
            "scale" => Cow::Owned(scaled(old, new)),
            _ => Cow::Borrowed(new),
        };
        let mut guards = self.covering(op);
        // The old object decides which guards apply, so an update cannot escape them by dropping
        // the label.
        guards.retain(|guard| guard.scope.protects(op.resource, old));
        let has_confirmations = guards
            .iter()
            .any(|it| matches!(it.rule, Rule::ExplicitReplicas(_)));
        let stale = has_confirmations
            .then(|| self.ledger.lock().stale_confirmation(uid(old)))
            .flatten();
        let change = Change { old, new: &new };
        let findings: Vec<_> = guards
            .into_iter()
            .filter_map(|guard| check(guard, op, manager, options, change, stale, now))
            .collect();
        let mut case = Case::new(op, vec![old]);
        case.findings = findings;
        case.tracked = has_confirmations.then_some(TrackedUpdate { old, new });
        case
    }
}

/// The object with the replicas of a Scale, which omits a zero.
fn scaled(old: &Value, scale: &Value) -> Value {
    let mut new = old.clone();
    if let Some(spec) = new.get_mut("spec").and_then(Value::as_object_mut) {
        let replicas = number(scale, "/spec/replicas").unwrap_or(0);
        spec.insert("replicas".to_owned(), replicas.into());
    }
    new
}

fn check<'g>(
    guard: &'g Guard,
    op: &Operation<'_>,
    manager: Option<&str>,
    options: Option<&Value>,
    change: Change<'_>,
    stale: Option<i64>,
    now: Duration,
) -> Option<Finding<'g>> {
    let Change { old, new } = change;
    let before = guard.scope.protection(old);
    let after = guard.scope.protection(new);
    let is_weakened = (before.is_marked && !after.is_marked) || after.kruise < before.kruise;
    // The deletion of a terminating object is already decided, so only the fence still needs its
    // label.
    let needs_label = guard.is_fence() || !is_terminating(old);
    if is_weakened && needs_label && !is_callers_copy(&guard.scope, op, manager, old) {
        let mut problem = "it removes the label that protects this object".to_owned();
        if old.pointer("/metadata/ownerReferences/0").is_some() {
            problem += ", which the garbage collector then deletes if its owner is gone";
        }
        return Some(Finding::new(guard, problem));
    }
    if !guard.restricts_update(op) {
        return None;
    }
    let problem = match &guard.rule {
        Rule::ExplicitReplicas(rule) => return rule.check(guard, op, change, stale),
        Rule::ChangeWindow(schedule) => schedule.check(old, new, now),
        Rule::Cel(condition) => condition.check(op, options, old, Some(new)),
        Rule::CascadingDelete
        | Rule::ScaleBeforeDelete
        | Rule::ExplicitPodDeletion
        | Rule::FenceBeforeDelete { .. }
        | Rule::DeletionLimit(_)
        | Rule::DisruptionBudget => None,
    };
    problem.map(|it| Finding::new(guard, it))
}
