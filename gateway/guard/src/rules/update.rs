//! Decisions on updates: the object before and after.

use std::time::Duration;

use serde_json::Value;

use super::ledger::millis;
use super::object::{annotation, is_terminating, number, owners, replicas};
use super::operation::Operation;
use super::table::{Decision, Finding, Guard, Guards, Rule};

pub(super) const CONFIRM_REPLICAS: &str = "sluice.io/confirm-replicas";

const AUTOSCALER: &str = "system:serviceaccount:kube-system:horizontal-pod-autoscaler";

impl Guards {
    /// Decides on an update of `old`. `new` is the result: the object, or for `/scale` its Scale.
    #[must_use]
    pub fn decide_update(
        &self,
        op: &Operation<'_>,
        old: &Value,
        new: &Value,
        now: Duration,
    ) -> Decision {
        let scaled = (op.subresource == "scale").then(|| scaled(old, new));
        let new = scaled.as_ref().unwrap_or(new);
        let guards = self.covering(op).into_iter();
        let findings: Vec<_> = guards
            .filter(|guard| guard.scope.protects(op.resource, old))
            .filter_map(|guard| check(guard, op, old, new, now))
            .collect();
        if findings.is_empty() {
            return Decision::default();
        }
        self.conclude(&mut self.ledger.lock(), op, &[old], &findings, millis(now))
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
    old: &Value,
    new: &Value,
    now: Duration,
) -> Option<Finding<'g>> {
    let (before, after) = (guard.scope.protection(old), guard.scope.protection(new));
    let is_weakened = (before.is_marked && !after.is_marked) || after.kruise < before.kruise;
    if is_weakened && !is_terminating(old) {
        let problem = "it removes the label that protects this object";
        return Some(Finding::new(guard, problem.to_owned()));
    }
    if !guard.restricts_update(op) {
        return None;
    }
    let problem = match &guard.rule {
        Rule::ExplicitReplicas { exempt_autoscalers } => {
            let is_exempt = *exempt_autoscalers && op.user.name == AUTOSCALER;
            return explicit_replicas(guard, op, old, new).filter(|_| !is_exempt);
        }
        Rule::ChangeWindow(schedule) => schedule.check(old, new, now),
        Rule::Cel(condition) => condition.check(op, old, Some(new)),
        _ => None,
    };
    problem.map(|it| Finding::new(guard, it))
}

fn explicit_replicas<'g>(
    guard: &'g Guard,
    op: &Operation<'_>,
    old: &Value,
    new: &Value,
) -> Option<Finding<'g>> {
    // A ReplicaSet inherits the labels of its pod template, and rollouts must be able to scale it.
    let is_rollout = op.is_by_controller(&["deployment-controller"]) && !owners(old).is_empty();
    if replicas(old) == replicas(new) || is_rollout {
        return None;
    }
    let Some(to) = replicas(new) else {
        return Some(Finding::new(guard, "it removes spec.replicas".to_owned()));
    };
    if annotation(new, CONFIRM_REPLICAS).and_then(|it| it.parse().ok()) == Some(to) {
        return None;
    }
    let from = replicas(old).map_or("unset".to_owned(), |it| it.to_string());
    let problem = format!("it changes replicas from {from} to {to} without confirmation");
    let remedy = format!("To confirm, run: {}", confirm_command(op, op.name, to));
    Some(Finding::new(guard, problem).remedy(remedy))
}

pub(super) fn confirm_command(op: &Operation<'_>, name: &str, replicas: i64) -> String {
    let object = op.arguments(name);
    format!("kubectl annotate {object} {CONFIRM_REPLICAS}={replicas} --overwrite")
}
