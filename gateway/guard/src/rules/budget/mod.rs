//! `disruptionBudget`: plain pod deletions honour PodDisruptionBudgets.
//!
//! A budget's status lags behind deletions, so each allowed deletion reserves its pod. While the
//! status allows more disruptions than there are reservations, that is enough. Otherwise it is
//! unknown which reservations the status already reflects, and the healthy pods are counted live.
//!
//! A budget never holds back a repair. Pods that are not ready, pods on a dead node and pods that
//! a rollout replaces can always go, because waiting would not free the budget for them.

mod exempt;
mod index;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;

use super::ledger::Receipt;
use super::object::{Labelled as _, condition, is_terminating, text, uid};
use super::operation::{Operation, Resource};
use super::reader::{List, ReadError, Reader};
use super::table::Guards;
use index::Budget;

pub(super) use exempt::TAINT_CONTROLLERS;
pub(super) use index::BudgetIndex;

const BUDGETS: Resource<'static> = Resource::new("policy", "v1", "poddisruptionbudgets");

/// How long a reservation lasts. The disruption controller waits two minutes for an eviction to
/// show; a longer time only costs live counts, and covers a controller that is down.
const RESERVATION_MS: u64 = 10 * 60 * 1000;

/// The pods of one request that one budget covers.
pub(super) struct Claim<'a> {
    budget: Arc<Budget>,
    ready: Vec<&'a str>,
    /// It passes whatever the budget allows, and still reserves its pod.
    is_exempt: bool,
    /// The UIDs of the budget's healthy pods, if they were counted.
    healthy: Option<HashSet<String>>,
}

/// A pod that an allowed deletion has reserved in a budget.
#[derive(Debug)]
pub(super) struct Reservation {
    budget_uid: String,
    pod_uid: String,
}

/// Per budget UID, the pods whose deletion was allowed, and when. Bounded by what budgets allow.
#[derive(Default)]
pub(super) struct Reservations(HashMap<String, HashMap<String, u64>>);

impl Reservations {
    /// The claim's ready pods that have no reservation yet, and the number of reservations.
    fn demand(&self, claim: &Claim<'_>) -> (i64, i64) {
        let reserved = self.0.get(&claim.budget.uid);
        let is_new = |uid: &&&str| !reserved.is_some_and(|it| it.contains_key(**uid));
        let new = claim.ready.iter().filter(is_new).count();
        (signed(new), signed(reserved.map_or(0, HashMap::len)))
    }

    /// Why the budget does not allow the claim.
    pub(super) fn check(&self, claim: &Claim<'_>) -> Option<String> {
        let budget = &claim.budget;
        let (new, reserved) = self.demand(claim);
        let name = &budget.name;
        let desired = budget.desired_healthy;
        // For a workload that is scaled to zero, the status allows no disruption and needs no pod.
        let needs_none = budget.is_observed && !budget.has_failed && desired == 0;
        if new == 0 || claim.is_exempt || needs_none {
            return None;
        }
        if budget.has_failed {
            return Some(format!(
                "Kubernetes cannot evaluate PodDisruptionBudget {name:?}; see its conditions"
            ));
        }
        if !budget.is_observed {
            return Some(format!(
                "PodDisruptionBudget {name:?} has not been processed yet"
            ));
        }
        if new > budget.allowed {
            let healthy = budget.current_healthy;
            return Some(format!(
                "PodDisruptionBudget {name:?} needs {desired} healthy pods and has {healthy}"
            ));
        }
        // A live count shows which reserved pods still look healthy. Without one, every reservation
        // is subtracted, although the status may already reflect some of them.
        let available = match (&claim.healthy, self.0.get(&budget.uid)) {
            (Some(healthy), Some(gone)) => {
                signed(healthy.iter().filter(|it| !gone.contains_key(*it)).count()) - desired
            }
            _ => budget.allowed - reserved,
        };
        (new > available).then(|| {
            format!("other deletions have reserved what PodDisruptionBudget {name:?} allows")
        })
    }

    pub(super) fn reserve(&mut self, claim: &Claim<'_>, now: u64, receipt: &mut Receipt) {
        let budget = &claim.budget.uid;
        for pod in &claim.ready {
            let reserved = self.0.entry(budget.clone()).or_default();
            if reserved.insert((*pod).to_owned(), now).is_none() {
                receipt.reservations.push(Reservation {
                    budget_uid: budget.clone(),
                    pod_uid: (*pod).to_owned(),
                });
            }
        }
    }

    pub(super) fn release(&mut self, reservations: &[Reservation]) {
        for reservation in reservations {
            if let Some(reserved) = self.0.get_mut(&reservation.budget_uid) {
                reserved.remove(&reservation.pod_uid);
            }
        }
    }

    pub(super) fn expire(&mut self, now: u64) {
        self.0.retain(|_, reserved| {
            reserved.retain(|_, at| now.saturating_sub(*at) < RESERVATION_MS);
            !reserved.is_empty()
        });
    }
}

fn signed(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

fn is_ready(pod: &Value) -> bool {
    condition(pod, "Ready").is_some()
}

/// Brings the index up to date with the feed, so that no decision has to build it.
pub(super) fn refresh(index: &Mutex<BudgetIndex>, reader: &impl Reader) {
    let mut index = index.lock();
    if let Some(snapshot) = reader.snapshot(BUDGETS) {
        index.follow(&*snapshot);
    }
}

/// What deleting these pods of one namespace would take from each budget.
pub(super) async fn claims<'a>(
    guards: &Guards,
    op: &Operation<'_>,
    pods: &[&'a Value],
    reader: &impl Reader,
) -> Result<Vec<Claim<'a>>, ReadError> {
    let namespace = op.namespace;
    let cached = {
        // The snapshot is taken under the lock, so that the index never moves backwards.
        let mut index = guards.budgets.lock();
        reader.snapshot(BUDGETS).map(|snapshot| {
            index.follow(&*snapshot);
            group(&index, pods)
        })
    };
    let mut claims = match cached {
        Some(claims) => claims,
        None => {
            let mut index = BudgetIndex::default();
            let mut pages = List::new(BUDGETS, namespace, "", "");
            while let Some(page) = pages.next(reader).await? {
                page.iter().for_each(|it| index.insert(it));
            }
            group(&index, pods)
        }
    };
    if let [pod] = pods
        && !claims.is_empty()
        && exempt::is_exempt(op, pod, reader).await?
    {
        claims.iter_mut().for_each(|it| it.is_exempt = true);
        return Ok(claims);
    }
    for claim in &mut claims {
        // Such a budget may never allow anything, and a controller has no other way.
        claim.is_exempt = claim.budget.has_failed && op.is_by_program();
        let (new, reserved) = guards.ledger.lock().reservations.demand(claim);
        // Counting the healthy pods costs a list. It can change the decision only if the status
        // allows the claim and the reservations do not.
        if (1..=claim.budget.allowed).contains(&new) && new + reserved > claim.budget.allowed {
            claim.healthy = Some(healthy(&claim.budget, namespace, reader).await?);
        }
    }
    Ok(claims)
}

fn group<'a>(index: &BudgetIndex, pods: &[&'a Value]) -> Vec<Claim<'a>> {
    let mut claims: HashMap<String, Claim<'a>> = HashMap::new();
    for pod in pods {
        let is_over = matches!(
            text(pod, "/status/phase"),
            "Pending" | "Succeeded" | "Failed"
        );
        if is_over || !is_ready(pod) {
            continue;
        }
        for budget in index.covering(pod) {
            let claim = claims.entry(budget.name.clone()).or_insert_with(|| Claim {
                budget,
                ready: Vec::new(),
                is_exempt: false,
                healthy: None,
            });
            claim.ready.push(uid(pod));
        }
    }
    claims.into_values().collect()
}

async fn healthy(
    budget: &Budget,
    namespace: &str,
    reader: &impl Reader,
) -> Result<HashSet<String>, ReadError> {
    let mut pages = List::new(Resource::core("pods"), namespace, &budget.selector_text, "");
    let mut uids = HashSet::new();
    while let Some(page) = pages.next(reader).await? {
        let is_healthy = |pod: &&Value| {
            is_ready(pod)
                && !is_terminating(pod)
                && !budget.evicted.iter().any(|it| it == pod.name())
        };
        uids.extend(page.iter().filter(is_healthy).map(|it| uid(it).to_owned()));
    }
    Ok(uids)
}
