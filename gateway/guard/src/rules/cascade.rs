//! Which deletions follow from an earlier one, and so pass the guards.
//!
//! The garbage collector is not exempt by name. An owner that merely vanished is what a disaster
//! looks like, and an unprotected owner can be deleted by accident like any other object.

use std::time::Duration;

use serde_json::Value;
use sluice_core::mode::Mode;
use sluice_core::status::Refusal;

use super::contents::is_finished;
use super::copies::copier;
use super::ledger::{LedgerState, millis};
use super::object::{is_terminating, owners, text, uid};
use super::operation::{Action, Operation, Resource};
use super::reader::{ReadError, Reader};
use super::scope::is_derived;
use super::table::{Decision, Guard, Guards, Rule};

pub(super) const COLLECTORS: &[&str] = &["generic-garbage-collector", "namespace-controller"];

/// Why an object is being deleted, weakest reason first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// It follows from no deletion that this replica has allowed.
    Direct,
    /// Its owner was deleted, which no guard had to check.
    Unchecked,
    /// Its owner was a controller's copy, so further copies may follow.
    Copied,
    /// Its owner was protected or overridden, or its namespace was allowed to go.
    Deliberate,
}

impl Cause {
    /// Whether a deletion with this cause skips the guard.
    pub(super) fn passes(self, guard: &Guard, resource: Resource<'_>) -> bool {
        match &guard.rule {
            Rule::DeletionLimit(spec) => self != Cause::Direct && !spec.count_cascades,
            // These only inherit their label, and would be left running without an owner.
            _ if is_derived(resource) => self != Cause::Direct,
            _ => self == Cause::Deliberate,
        }
    }
}

/// An object that a request deletes, and why.
#[derive(Clone, Copy)]
pub(super) struct Deleted<'a> {
    pub(super) object: &'a Value,
    pub(super) cause: Cause,
}

impl Guards {
    /// Whether this is the cleanup of a namespace whose deletion was allowed, and no limit counts it.
    pub(crate) async fn is_cleanup(
        &self,
        op: &Operation<'_>,
        reader: &impl Reader,
        now: Duration,
    ) -> Result<bool, Refusal> {
        let counts = |guard: &&Guard| match &guard.rule {
            Rule::DeletionLimit(spec) => spec.count_cascades,
            _ => false,
        };
        Ok(op.is_by_controller(COLLECTORS)
            && !self.covering(op).iter().any(counts)
            && self
                .is_in_deleted_namespace(op, reader, millis(now))
                .await?)
    }

    async fn is_in_deleted_namespace(
        &self,
        op: &Operation<'_>,
        reader: &impl Reader,
        now: u64,
    ) -> Result<bool, Refusal> {
        if op.namespace.is_empty() {
            return Ok(false);
        }
        let path = Resource::core("namespaces").api().object("", op.namespace);
        match reader.get(path).await {
            Ok(Some(it)) => Ok(is_terminating(&it) && self.ledger.lock().allows_cleanup(&it, now)),
            Err(ReadError::Shed(refusal)) => Err(*refusal),
            Ok(None) | Err(_) => Ok(false),
        }
    }

    /// Each object with the cause of its deletion.
    pub(super) async fn causes<'a>(
        &self,
        op: &Operation<'_>,
        objects: &[&'a Value],
        reader: &impl Reader,
        now: u64,
    ) -> Result<Vec<Deleted<'a>>, Refusal> {
        let mut causes: Vec<_> = objects
            .iter()
            .map(|object| Deleted {
                object,
                cause: Cause::Direct,
            })
            .collect();
        // Only the collectors carry out a cascade. Any other caller's deletion is direct, even if
        // the object's owner is gone.
        if !op.is_by_controller(COLLECTORS) {
            return Ok(causes);
        }
        {
            let mut book = self.ledger.lock();
            for Deleted { object, cause } in &mut causes {
                for owner in owners(object) {
                    *cause = book.cause(text(owner, "/uid"), now).max(*cause);
                }
            }
        }
        // The namespace is read only if that can change a decision.
        let open = || causes.iter().filter(|it| it.cause != Cause::Deliberate);
        let needs = |guard: &Guard| open().any(|deleted| guard.concerns(op, deleted.object));
        let is_enforced = self
            .active()
            .any(|it| it.mode == Mode::Enforce && needs(it));
        let read = self.is_in_deleted_namespace(op, reader, now);
        // A read that is shed fails the request only if an enforcing guard depends on it.
        let skip = |shed| if is_enforced { Err(shed) } else { Ok(false) };
        if self.active().any(needs) && read.await.or_else(skip)? {
            for deleted in &mut causes {
                deleted.cause = Cause::Deliberate;
            }
        }
        Ok(causes)
    }

    /// Remembers an allowed deletion, so that the dependents of its objects can follow.
    pub(super) fn remember_owners(
        &self,
        book: &mut LedgerState,
        op: &Operation<'_>,
        causes: &[Deleted<'_>],
        decision: &mut Decision,
        now: u64,
    ) {
        if causes.is_empty() {
            return;
        }
        // An override also counts for an owner that did not need it.
        let objects: Vec<&Value> = causes.iter().map(|it| it.object).collect();
        let is_overridden = !decision.overridden.is_empty()
            || book.use_override(op, &objects, false, now, &mut decision.receipt);
        // Too much can hang on a CRD to let it all go without an operator's override.
        if op
            .resource
            .is("apiextensions.k8s.io", "customresourcedefinitions")
            && !is_overridden
        {
            return;
        }
        for &Deleted { object, cause } in causes {
            let next = if is_overridden || cause == Cause::Deliberate {
                Cause::Deliberate
            } else {
                self.cause_for_dependents(op, object)
            };
            book.allow_owner(uid(object), next, now, &mut decision.receipt);
        }
    }

    /// Deliberate if the deletion had to satisfy a guard that protects the object. A limit only
    /// counts, a controller may delete its own copy, and a collector adds no intent of its own.
    fn cause_for_dependents(&self, op: &Operation<'_>, object: &Value) -> Cause {
        let protecting = self.guards.iter().filter(|guard| {
            guard.mode == Mode::Enforce
                && guard.rule.restricts(Action::Delete)
                && !matches!(guard.rule, Rule::DeletionLimit(_))
                && guard.scope.covers(op)
                && guard.scope.protects(op.resource, object)
        });
        let causes = protecting.map(|guard| {
            if op.is_by_program() && copier(&guard.scope, op.resource, object).is_some() {
                Cause::Copied
            } else if op.is_by_controller(COLLECTORS) || is_finished(op.resource, object) {
                Cause::Unchecked
            } else {
                Cause::Deliberate
            }
        });
        causes.max().unwrap_or(Cause::Unchecked)
    }
}
