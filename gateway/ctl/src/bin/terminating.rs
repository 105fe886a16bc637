//! Searches the cluster for custom resources that wait for an operator, whatever the bin has saved.
//!
//! It lists the metadata of every custom kind, and keeps only the objects that are being deleted.

use std::collections::{BTreeMap, HashSet};

use futures_util::{StreamExt as _, stream};
use http::StatusCode;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use sluice_kube::fields::{is_terminating, items, text};
use sluice_kube::{
    ApiGroup, ApiResource, Error, METADATA_LIST, Path, Request, Resource, is_metrics_group,
};

use super::BinError;
use super::batch::{Entry, Key};
use super::dependents::Dependents;
use super::finalizers::{Pending, removal_command, starts_workload, to_create};
use super::owners::PAGE_ITEMS;
use super::plan::{Plan, is_custom};
use super::report::{Failure, Report};
use super::session::Session;
use super::step::{CONCURRENCY, uid};

/// An uninstall often deletes the custom resources first, and the operator once that hangs.
const LOOKBACK: SignedDuration = SignedDuration::from_mins(10);

/// An object that is being deleted.
pub(super) struct TerminatingObject {
    pub(super) plural: String,
    /// The object with only its metadata.
    pub(super) live: Value,
}

pub(super) type Terminating = BTreeMap<Key, TerminatingObject>;

#[derive(Default)]
pub(super) struct Found {
    pub(super) objects: Terminating,
    /// By API group, a resource that could not be listed.
    pub(super) unread: BTreeMap<String, String>,
}

/// The search for one restore.
pub(super) struct FinalizerSearch {
    saved_uids: HashSet<String>,
    since: Option<Timestamp>,
    ignores_unrelated: bool,
}

impl FinalizerSearch {
    pub(super) fn new(entries: &[Entry], ignores_unrelated: bool) -> Self {
        let first = entries.iter().filter_map(Entry::time).min();
        let saved = entries.iter().filter_map(Entry::object);
        FinalizerSearch {
            saved_uids: saved.map(|object| uid(&object).to_owned()).collect(),
            since: first.and_then(|time| time.checked_sub(LOOKBACK).ok()),
            ignores_unrelated,
        }
    }

    /// Completes the objects that stop the restore. It warns of each kind that it cannot read.
    pub(super) async fn run(
        &self,
        session: &Session<'_>,
        plan: &Plan,
        report: &Report,
        dependents: &mut Dependents,
        mut pending: Pending,
    ) -> Result<Pending, BinError> {
        if pending.is_empty() && to_create(plan, report).next().is_none() {
            return Ok(pending);
        }
        // A volume can be erased while the search runs.
        for (key, item) in &report.items {
            if let Some(risk @ Failure::VolumeAtRisk(_)) = item.failure() {
                session.say(&format!("{key}: {risk}"));
            }
        }
        session.say("Looking for custom resources that wait for an operator.");
        session.made_progress();
        let document = session.send(Request::get(Path::fixed("/apis"))).await;
        let groups = document.and_then(|document| Ok(ApiGroup::all_in(&document)?));
        let mut groups = groups.map_err(BinError::Discovery)?;
        groups.retain(|group| is_custom(&group.name) && !is_metrics_group(&group.name));
        // Dependents are in their owner's namespace, but an operator works anywhere.
        let mut namespaces = plan.keys.iter().map(|key| key.namespace.as_str());
        let first = namespaces.next().unwrap_or_default();
        let is_local = namespaces.all(|other| other == first) && !starts_workload(plan, report);
        let namespace = if is_local { first } else { "" };
        let mut found = Found::default();
        let reads = stream::iter(&groups).map(|group| read_group(session, group, namespace));
        let mut reads = reads.buffer_unordered(CONCURRENCY);
        while let Some(part) = reads.next().await {
            found.objects.extend(part.objects);
            found.unread.extend(part.unread);
        }
        if starts_workload(plan, report) {
            pending.extend(self.pending(&found.objects));
        }
        dependents.check(&found, plan, report, &mut pending);
        Ok(pending)
    }

    /// The objects whose operator a restored workload may be.
    pub(super) fn pending(&self, objects: &Terminating) -> Pending {
        let related = self.related_uids(objects);
        let mut pending = BTreeMap::new();
        for (key, TerminatingObject { plural, live }) in objects {
            let deleted = text(live, "/metadata/deletionTimestamp").parse::<Timestamp>();
            let is_old = deleted.is_ok_and(|time| Some(time) < self.since);
            let Some(command) = removal_command(key, plural, live) else {
                continue;
            };
            if !uid(live).is_empty() && related.contains(uid(live)) {
                pending.insert(key.clone(), Failure::Finalizing(command));
            } else if !is_old && !self.ignores_unrelated {
                // No command, because someone else may need this object's clean-up.
                pending.insert(key.clone(), Failure::OtherFinalizing(key.group.clone()));
            }
        }
        pending
    }

    /// The saved objects and their dependents.
    fn related_uids<'a>(&'a self, objects: &'a Terminating) -> HashSet<&'a str> {
        let mut related: HashSet<&str> = self.saved_uids.iter().map(String::as_str).collect();
        loop {
            let before = related.len();
            for TerminatingObject { live, .. } in objects.values() {
                let mut owners = items(live, "/metadata/ownerReferences").iter();
                if owners.any(|owner| related.contains(text(owner, "/uid"))) {
                    related.insert(uid(live));
                }
            }
            if related.len() == before {
                return related;
            }
        }
    }
}

/// Tries each version of a kind until one works, because the deleted operator may have converted them.
async fn read_group(session: &Session<'_>, group: &ApiGroup, namespace: &str) -> Found {
    let mut found = Found::default();
    let mut results: BTreeMap<String, Result<(), Error>> = BTreeMap::new();
    for served in &group.versions {
        let api = Path::group_version(&group.name, &served.version);
        let document = session.send(Request::get(api.clone())).await;
        let resources = document.and_then(|document| Ok(ApiResource::all_in(&document)?));
        for resource in resources.iter().flatten() {
            let name = format!("{}.{}", resource.name, group.name);
            let is_stored = resource.supports("list") && resource.supports("delete");
            let is_in_scope = resource.namespaced || namespace.is_empty();
            let mut objects = Vec::new();
            if is_stored && is_in_scope && !results.get(&name).is_some_and(Result::is_ok) {
                let listed = Resource::new(&group.name, &served.version, &resource.name);
                let path = listed.collection(namespace);
                results.insert(name, list(session, path, &mut objects).await);
            }
            for live in objects {
                let namespace = text(&live, "/metadata/namespace");
                let name = text(&live, "/metadata/name");
                let key = Key::new(&group.name, &resource.kind, namespace, name);
                let plural = resource.name.clone();
                found
                    .objects
                    .insert(key, TerminatingObject { plural, live });
            }
        }
        results.insert(api.to_string(), resources.map(drop));
    }
    for (name, result) in results {
        if let Err(error) = result {
            let warning = format!("warning: cannot look for pending finalizers in {name}: {error}");
            session.say(&warning);
            // Discovery can still name a CRD that is gone.
            if error.status() != Some(StatusCode::NOT_FOUND) {
                found.unread.insert(group.name.clone(), name);
            }
        }
    }
    found
}

/// Adds the objects of a collection that are being deleted to `found`.
async fn list(session: &Session<'_>, path: Path, found: &mut Vec<Value>) -> Result<(), Error> {
    let list = Request::get(path).accept(METADATA_LIST);
    let mut request = list.param("limit", PAGE_ITEMS);
    loop {
        let page = session.send(request.clone()).await?;
        session.made_progress();
        let objects = items(&page, "/items").iter();
        found.extend(objects.filter(|live| is_terminating(live)).cloned());
        match text(&page, "/metadata/continue") {
            "" => return Ok(()),
            token => request = request.param("continue", token),
        }
    }
}
