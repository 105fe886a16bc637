//! Stops the restore of an owner while its dependents wait for their finalizers.
//!
//! A finalizer may do more if it finds the owner, such as drop a database from a restored server.
//! Nothing tells that from a harmless one, so only `--despite-finalizers` lets the restore go on.

use std::collections::{HashMap, HashSet};

use serde_json::Value;
use sluice_kube::fields::items;

use super::batch::{Entry, Key};
use super::finalizers::{Pending, removal_command, starts_workload, to_create};
use super::owners;
use super::plan::Plan;
use super::prepare::Skip;
use super::report::{Failure, Item, Report, RestoreOutcome};
use super::terminating::{Found, Terminating, TerminatingObject};

pub(super) struct Dependents {
    saved_owners: HashMap<Key, Vec<Key>>,
    despite_finalizers: bool,
    /// Those that the flag has left to their finalizers.
    accepted: HashSet<Key>,
}

impl Dependents {
    /// Takes all entries, because `--only` leaves the owners in between out of the plan.
    pub(super) fn new(entries: &[Entry], despite_finalizers: bool) -> Self {
        let owners =
            |entry: &Entry| Some((entry.key.clone(), owner_keys(&entry.key, &entry.object()?)));
        Dependents {
            saved_owners: entries.iter().filter_map(owners).collect(),
            despite_finalizers,
            accepted: HashSet::new(),
        }
    }

    /// Adds the dependents of the plan's objects to `pending`, or with the flag takes them out.
    pub(super) fn check(
        &mut self,
        found: &Found,
        plan: &Plan,
        report: &Report,
        pending: &mut Pending,
    ) {
        let created: HashSet<_> = to_create(plan, report)
            .map(|step| &step.entry.key)
            .collect();
        let has_workload = starts_workload(plan, report);
        for (key, TerminatingObject { plural, live }) in &found.objects {
            let is_cause = |owner: &Key| {
                if pending.contains_key(key) {
                    // A workload may be its operator, which is a stop of its own. Otherwise the flag
                    // must also work in a repetition, when the owner is already back.
                    !has_workload && plan.keys.contains(owner)
                } else {
                    created.contains(owner)
                }
            };
            if let Some(command) = removal_command(key, plural, live)
                && let Some(owner) = self.find_owner(key, &found.objects, is_cause)
            {
                pending.insert(
                    key.clone(),
                    Failure::OwnerReturns(owner.to_string(), command),
                );
                self.accepted
                    .extend(self.despite_finalizers.then(|| key.clone()));
            }
        }
        for owner in created {
            if let Some(resource) = found.unread.get(&owner.group) {
                let failure = Failure::DependentsUnread(resource.clone());
                pending.entry(owner.clone()).or_insert(failure);
            }
        }
        if self.despite_finalizers {
            pending.retain(|_, failure| !failure.concerns_dependents());
        }
    }

    /// Searches an object's owners, their owners, and so on. By name, as an operator does.
    fn find_owner(
        &self,
        key: &Key,
        objects: &Terminating,
        is_wanted: impl Fn(&Key) -> bool,
    ) -> Option<Key> {
        let mut seen = HashSet::new();
        let mut open = vec![key.clone()];
        while let Some(next) = open.pop() {
            if next != *key && is_wanted(&next) {
                return Some(next);
            }
            let mut owners = match objects.get(&next) {
                Some(object) => owner_keys(&next, &object.live),
                None => self.saved_owners.get(&next).cloned().unwrap_or_default(),
            };
            owners.retain(|owner| seen.insert(owner.clone()));
            open.extend(owners);
        }
        None
    }

    /// Leaves the accepted objects out of the restore, which would otherwise wait for them.
    pub(super) fn skip_accepted(&self, plan: &mut Plan, report: &mut Report) {
        for step in plan.waves.iter_mut().flatten() {
            if self.accepted.contains(&step.entry.key) {
                let item = Item::new(RestoreOutcome::Skipped(
                    *step.skip.get_or_insert(Skip::Draining),
                ));
                report.items.insert(step.entry.key.clone(), item);
            }
        }
    }
}

fn owner_keys(key: &Key, object: &Value) -> Vec<Key> {
    let references = items(object, "/metadata/ownerReferences").iter();
    Vec::from_iter(references.flat_map(|owner| owners::keys(owner, &key.namespace)))
}
