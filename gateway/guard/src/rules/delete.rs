//! Decisions on deletions. A collection is decided as a whole.
//!
//! Everything that needs a read comes first. Limits and budgets are then checked and charged under
//! one lock, so that concurrent deletions cannot overshoot.

use std::time::Duration;

use serde_json::Value;
use sluice_core::mode::Mode;
use sluice_core::status::Refusal;

use super::budget::{self, Claim};
use super::contents;
use super::ledger::{Book, millis};
use super::limit::{self, Population, Verdict};
use super::object::{Labelled as _, annotation, is_terminating, owners, replicas, text, uid};
use super::operation::{Action, Operation, Resource};
use super::reader::{ReadError, Reader};
use super::scope::Kruise;
use super::spec::LimitSpec;
use super::table::{Decision, Finding, Guard, Guards, Rule, can_own};
use super::update::confirm_command;

const COLLECTORS: &[&str] = &["generic-garbage-collector", "namespace-controller"];

/// A request to delete objects.
pub(crate) struct Deletion<'a> {
    op: &'a Operation<'a>,
    /// As they were read live.
    objects: &'a [Value],
}

impl<'a> Deletion<'a> {
    pub(crate) fn new(op: &'a Operation<'a>, objects: &'a [Value]) -> Self {
        Deletion { op, objects }
    }
}

/// What one deletion would take from a limit.
struct Charge<'a> {
    guard: &'a Guard,
    spec: &'a LimitSpec,
    objects: Vec<&'a Value>,
    population: Option<Population>,
}

/// What is known before the lock is taken.
#[derive(Default)]
struct Evidence<'a> {
    findings: Vec<Finding<'a>>,
    charges: Vec<Charge<'a>>,
    claims: Vec<(&'a Guard, Claim<'a>)>,
}

impl Guards {
    /// Decides on a deletion. If the overload policy sheds a read, nothing is decided or charged.
    pub(crate) async fn decide(
        &self,
        deletion: Deletion<'_>,
        reader: &impl Reader,
        now: Duration,
    ) -> Result<Decision, Refusal> {
        let Deletion { op, objects } = deletion;
        let now = millis(now);
        // The deletion of a terminating object has already been decided.
        let objects: Vec<&Value> = objects.iter().filter(|it| !is_terminating(it)).collect();
        let mut evidence = Evidence::default();
        if objects.iter().any(|it| self.concerns(op, *it)) {
            let direct = self.without_cascades(op, &objects, reader, now).await?;
            for guard in self.covering(op) {
                let is_counted =
                    matches!(&guard.rule, Rule::DeletionLimit(spec) if spec.count_cascades);
                let objects = if is_counted { &objects } else { &direct };
                let gathered = self.gather(guard, op, objects, reader, &mut evidence).await;
                match gathered {
                    Ok(()) => {}
                    Err(ReadError::Shed(refusal)) => return Err(*refusal),
                    Err(why) => {
                        (evidence.findings).push(Finding::unverified(guard, &why.to_string()))
                    }
                }
            }
        }
        Ok(self.settle(op, &objects, evidence, now))
    }

    /// Whether this is the cleanup of a namespace whose deletion was allowed, and no limit counts it.
    pub(crate) async fn is_cleanup(
        &self,
        op: &Operation<'_>,
        reader: &impl Reader,
        now: Duration,
    ) -> Result<bool, Refusal> {
        let counts = |it: &&Guard| matches!(&it.rule, Rule::DeletionLimit(it) if it.count_cascades);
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

    /// Leaves out what a collector deletes because the deletion of its owner was allowed. An owner
    /// that merely vanished does not count: that is what a disaster looks like.
    async fn without_cascades<'a>(
        &self,
        op: &Operation<'_>,
        objects: &[&'a Value],
        reader: &impl Reader,
        now: u64,
    ) -> Result<Vec<&'a Value>, Refusal> {
        let mut direct = objects.to_vec();
        if op.is_by_controller(COLLECTORS) {
            {
                let mut book = self.ledger.lock();
                let mut is_allowed = |owner: &Value| book.allows_cascade(text(owner, "/uid"), now);
                direct.retain(|object| !owners(object).iter().any(&mut is_allowed));
            }
            if !direct.is_empty() && self.is_in_deleted_namespace(op, reader, now).await? {
                direct.clear();
            }
        }
        Ok(direct)
    }

    async fn gather<'a>(
        &'a self,
        guard: &'a Guard,
        op: &Operation<'_>,
        objects: &[&'a Value],
        reader: &impl Reader,
        evidence: &mut Evidence<'a>,
    ) -> Result<(), ReadError> {
        let mut protected = objects.to_vec();
        protected.retain(|it| guard.scope.protects(op.resource, *it));
        match &guard.rule {
            Rule::CascadingDelete => {
                for object in objects {
                    if let Some(problem) = self.cascading_delete(guard, op, object, reader).await? {
                        evidence.findings.push(Finding::new(guard, problem));
                        break;
                    }
                }
            }
            _ if protected.is_empty() => {}
            Rule::DeletionLimit(spec) => {
                let is_latched = self.ledger.lock().latch(&guard.id).is_some();
                let mut population = None;
                if spec.keep_percent.is_some() && !is_latched {
                    population = Some(limit::population(guard, op.resource, reader).await?);
                }
                evidence.charges.push(Charge {
                    guard,
                    spec,
                    objects: protected,
                    population,
                });
            }
            Rule::DisruptionBudget => {
                let claims = budget::claims(self, op.namespace, &protected, reader).await?;
                evidence
                    .claims
                    .extend(claims.into_iter().map(|it| (guard, it)));
            }
            _ => {
                let finding = protected.iter().find_map(|it| check(guard, op, it));
                evidence.findings.extend(finding);
            }
        }
        Ok(())
    }

    async fn cascading_delete(
        &self,
        guard: &Guard,
        op: &Operation<'_>,
        object: &Value,
        reader: &impl Reader,
    ) -> Result<Option<String>, ReadError> {
        if !guard.scope.includes(op.resource, object) {
            return Ok(None);
        }
        // Scaling to zero is the deliberate way to delete a workload, where that guard applies.
        let is_scaled_first = |other: &&Guard| {
            matches!(other.rule, Rule::ScaleBeforeDelete)
                && (other.mode == Mode::Enforce || guard.mode == Mode::Observe)
                && other.scope.protects(op.resource, object)
        };
        if !guard.scope.lists_resources && self.covering(op).iter().any(is_scaled_first) {
            return Ok(None);
        }
        let what = describe(op, object);
        if contents::is_protected(&guard.scope, object) {
            return Ok(Some(format!("{what} is protected")));
        }
        let held = contents::find(&guard.scope, op.resource, object, reader).await?;
        Ok(held.map(|held| format!("{what} holds {held}")))
    }

    /// Checks limits and budgets, and charges them if the deletion is allowed.
    fn settle(
        &self,
        op: &Operation<'_>,
        objects: &[&Value],
        mut evidence: Evidence<'_>,
        now: u64,
    ) -> Decision {
        let mut book = self.ledger.lock();
        for (guard, claim) in &evidence.claims {
            if let Some(problem) = book.reservations.check(claim) {
                evidence.findings.push(Finding::new(guard, problem));
            }
        }
        // A deletion that is denied anyway must not latch a limit.
        let can_latch = !op.is_dry_run && !evidence.findings.iter().any(Finding::is_enforced);
        let exceeded = self.check_limits(&mut book, op, &mut evidence, can_latch, now);
        let mut decision = self.conclude(&mut book, op, objects, &evidence.findings, now);
        if decision.denial.is_some() {
            for (guard, reason) in exceeded {
                book.set_latch(&guard.id, reason, &op.user.name, now);
                decision.has_latched = true;
            }
        } else if !op.is_dry_run {
            let receipt = &mut decision.receipt;
            for charge in &evidence.charges {
                book.charge(&charge.guard.id, op.resource, &charge.objects, now, receipt);
            }
            for (_, claim) in &evidence.claims {
                book.reservations.reserve(claim, now, receipt);
            }
            // Too much can hang on a CRD to let it all go without an operator's override.
            let is_definition = op
                .resource
                .is("apiextensions.k8s.io", "customresourcedefinitions");
            let cascades =
                can_own(op.resource) && !(is_definition && decision.overridden.is_empty());
            for object in objects.iter().filter(|_| cascades) {
                book.allow_owner(uid(object), now, receipt);
            }
        }
        decision
    }

    /// Adds the findings of limits, and returns those that latch unless an override applies.
    fn check_limits<'a>(
        &self,
        book: &mut Book,
        op: &Operation<'_>,
        evidence: &mut Evidence<'a>,
        can_latch: bool,
        now: u64,
    ) -> Vec<(&'a Guard, String)> {
        let mut exceeded = Vec::new();
        for charge in &evidence.charges {
            let (guard, population) = (charge.guard, charge.population.as_ref());
            let limit = book.limit(&guard.id);
            let (reason, is_latched) =
                match limit.check(charge.spec, op.resource, &charge.objects, population, now) {
                    Verdict::Within => continue,
                    Verdict::Latched(reason) => (reason, true),
                    Verdict::Exceeded(reason) if can_latch && guard.mode == Mode::Enforce => {
                        exceeded.push((guard, reason.clone()));
                        (reason, true)
                    }
                    Verdict::Exceeded(reason) => (reason, false),
                };
            evidence.findings.push(if is_latched {
                let (once, cluster, id) = (self.override_command(op), &self.cluster, &guard.id);
                Finding::new(guard, format!("the limit is latched: {reason}")).remedy(format!(
                    "To allow this deletion only, run: {once}. To resume deletions, run: sluice guard reset {cluster} {id}"
                ))
            } else {
                Finding::new(guard, reason)
            });
        }
        exceeded
    }
}

fn describe(op: &Operation<'_>, object: &Value) -> String {
    format!("{} {:?}", op.resource.qualified(), object.name())
}

/// The rules that need nothing but the protected object.
fn check<'g>(guard: &'g Guard, op: &Operation<'_>, object: &Value) -> Option<Finding<'g>> {
    let (what, name) = (describe(op, object), object.name());
    match &guard.rule {
        Rule::ScaleBeforeDelete => match replicas(object) {
            _ if guard.scope.protection(object).kruise == Kruise::Always => {
                Some(Finding::new(guard, format!("{what} is protected")))
            }
            Some(0) => None,
            Some(count) => {
                let (confirm, object) = (confirm_command(op, name, 0), op.arguments(name));
                let remedy = format!(
                    "To scale it to zero first, run: {confirm} && kubectl scale {object} --replicas=0"
                );
                Some(
                    Finding::new(guard, format!("{what} has spec.replicas {count}, not 0"))
                        .remedy(remedy),
                )
            }
            None => Some(Finding::new(guard, format!("{what} has no spec.replicas"))),
        },
        Rule::ExplicitPodDeletion => {
            let is_kubelet =
                op.user.is_member("system:nodes") || op.user.name.starts_with("system:node:");
            // A kubelet replaces the mirror of a static pod without touching its containers.
            let is_mirror = annotation(object, "kubernetes.io/config.mirror").is_some();
            let problem = if op.is_collection() {
                format!("the collection includes protected {what}")
            } else if is_kubelet && !is_mirror {
                format!("a kubelet cannot start the deletion of protected {what}")
            } else {
                return None;
            };
            let remedy = format!("To delete it, run: kubectl delete {}", op.arguments(name));
            Some(Finding::new(guard, problem).remedy(remedy))
        }
        Rule::Cel(condition) if guard.rule.restricts(Action::Delete) => {
            let problem = condition.check(op, object, None)?;
            Some(Finding::new(guard, problem))
        }
        _ => None,
    }
}
