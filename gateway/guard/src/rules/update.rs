//! Decisions on updates: the object before and after.

use std::borrow::Cow;
use std::time::Duration;

use serde_json::Value;

use super::case::Case;
use super::copies::is_callers_copy;
use super::object::{is_terminating, number, uid};
use super::operation::Operation;
use super::table::{Finding, Guard, Guards, Rule};

impl Guards {
    /// `manager` is the field manager of the request and `options` its UpdateOptions, if known.
    pub(crate) fn examine_update<'a>(
        &'a self,
        op: &'a Operation<'a>,
        manager: Option<&str>,
        options: Option<&Value>,
        (old, new): (&'a Value, &'a Value),
        now: Duration,
    ) -> Case<'a> {
        let new = match op.subresource {
            "scale" => Cow::Owned(scaled(old, new)),
            _ => Cow::Borrowed(new),
        };
        let mut guards = self.covering(op);
        guards.retain(|guard| guard.scope.protects(op.resource, old));
        let has_confirmations = guards
            .iter()
            .any(|it| matches!(it.rule, Rule::ExplicitReplicas(_)));
        let stale = has_confirmations
            .then(|| self.ledger.lock().stale_confirmation(uid(old)))
            .flatten();
        let findings: Vec<_> = guards
            .into_iter()
            .filter_map(|guard| check(guard, op, manager, options, (old, &new), stale, now))
            .collect();
        let mut case = Case::new(op, vec![old]);
        case.findings = findings;
        case.tracked = has_confirmations.then_some((old, new));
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
    (old, new): (&Value, &Value),
    stale: Option<i64>,
    now: Duration,
) -> Option<Finding<'g>> {
    let before = guard.scope.protection(old);
    let after = guard.scope.protection(new);
    let is_weakened = (before.is_marked && !after.is_marked) || after.kruise < before.kruise;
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
        Rule::ExplicitReplicas(rule) => return rule.check(guard, op, (old, new), stale),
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
