//! The one exception to the stop for pending finalizers: an owner comes back while its dependents
//! are still being deleted, as a NodePool must while its NodeClaims drain.
//!
//! Such a restore creates only objects for the operator of those dependents, so it cannot start it.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use sluice_kube::fields::items;

use super::batch::{Entry, Key};
use super::finalizers::has_pod_spec;
use super::owners;
use super::plan::{Plan, Step, is_custom};
use super::prepare::Skip;
use super::report::{Failure, Item, NAMES_SHOWN, Report, RestoreOutcome};
use super::session::Session;
use super::step::uid;

/// The dependents that a restore leaves to their finalizers.
pub(super) struct Draining {
    /// The owners of each saved custom resource, as far as they are in its group.
    owners: HashMap<Key, Vec<Key>>,
    /// Empty unless the exception applies.
    waiting: BTreeSet<Key>,
}

impl Draining {
    /// Takes all entries, because `--only` leaves dependents out of the plan.
    pub(super) fn new(entries: &[Entry]) -> Self {
        let custom = entries.iter().filter(|entry| is_custom(&entry.key.group));
        let owners = custom.filter_map(|entry| {
            let (key, saved) = (&entry.key, entry.object()?);
            let references = items(&saved, "/metadata/ownerReferences").iter();
            let all = references.flat_map(|owner| owners::keys(owner, &key.namespace));
            Some((
                key.clone(),
                all.filter(|owner| owner.group == key.group).collect(),
            ))
        });
        Draining {
            owners: owners.collect(),
            waiting: BTreeSet::new(),
        }
    }

    /// Returns whether the restore can go on although these objects wait, and then skips them.
    pub(super) fn accept(
        &mut self,
        pending: &BTreeMap<Key, Failure>,
        plan: &mut Plan,
        preview: &mut Report,
    ) -> bool {
        self.waiting = pending.keys().cloned().collect();
        let are_known = pending
            .values()
            .all(|failure| matches!(failure, Failure::Finalizing(_)));
        if !are_known || !self.allows(plan, preview) {
            self.waiting.clear();
            return false;
        }
        self.skip_in(plan);
        for step in plan
            .steps()
            .filter(|step| step.skip == Some(Skip::Draining))
        {
            let item = Item {
                outcome: RestoreOutcome::Skipped(Skip::Draining),
                uid: None,
                notes: Vec::new(),
            };
            preview.items.insert(step.entry.key.clone(), item);
        }
        true
    }

    /// Also names those that `--only` keeps out of the report.
    pub(super) fn announce(&self, session: &Session<'_>) {
        for key in self.waiting.iter().take(NAMES_SHOWN) {
            session.say(&format!(
                "{key} is still being deleted, and is not restored."
            ));
        }
        if let Some(rest @ 1..) = self.waiting.len().checked_sub(NAMES_SHOWN) {
            session.say(&format!("The same goes for {rest} more."));
        }
    }

    pub(super) fn skip_in(&self, plan: &mut Plan) {
        for step in plan.waves.iter_mut().flatten() {
            if self.waiting.contains(&step.entry.key) {
                step.skip.get_or_insert(Skip::Draining);
            }
        }
    }

    /// Whether the plan restores an owner of each waiting object, and creates nothing but objects
    /// of those owners' kinds and their dependents in the same group.
    pub(super) fn allows(&self, plan: &Plan, preview: &Report) -> bool {
        if self.waiting.is_empty() {
            return true;
        }
        let is_wanted =
            |step: &&Step| step.skip.is_none() && !self.waiting.contains(&step.entry.key);
        let wanted = || plan.steps().filter(is_wanted);
        let restored: HashSet<&Key> = wanted().map(|step| &step.entry.key).collect();
        let mut owner_kinds = HashSet::new();
        for key in &self.waiting {
            let lineage = self.lineage(key);
            if lineage.is_disjoint(&restored) {
                return false;
            }
            owner_kinds.extend(
                lineage
                    .intersection(&restored)
                    .map(|&owner| owner.group_kind()),
            );
        }
        // Another kind of the same group may be the one that installs the operator.
        wanted()
            .filter(|step| may_create(step, preview))
            .all(|step| {
                let lineage = self.lineage(&step.entry.key);
                !has_pod_spec(&step.entry)
                    && lineage
                        .iter()
                        .any(|key| owner_kinds.contains(&key.group_kind()))
            })
    }

    /// An object with its owners, their owners, and so on.
    fn lineage<'a>(&'a self, key: &'a Key) -> HashSet<&'a Key> {
        let (mut found, mut open) = (HashSet::new(), vec![key]);
        while let Some(key) = open.pop() {
            if found.insert(key) {
                open.extend(self.owners.get(key).into_iter().flatten());
            }
        }
        found
    }
}

/// True also of an object that has survived so far, because the garbage collector may still take it.
fn may_create(step: &Step, preview: &Report) -> bool {
    let Some(saved) = step.entry.object() else {
        return false;
    };
    preview.items.get(&step.entry.key).is_none_or(|item| {
        !matches!(item.outcome, RestoreOutcome::Skipped(_))
            || item.uid.as_deref() == Some(uid(&saved))
    })
}
