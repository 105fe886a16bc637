//! Reads the owner references of everything that could depend on some owners.
//!
//! The API has no index by owner, so this lists the metadata of each resource. It reads from the
//! apiserver's cache, since the garbage collector's view is no newer.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use sluice_core::runtime::clock;
use sluice_kube::is_custom_group;
use sluice_objects::raw;
use tokio::time::timeout_at;

use super::graph::Graph;
use super::job::Job;
use crate::error::SaveError;
use crate::object::{CLAIMS, Head, Metadata, NAMESPACES, Resource, SECRETS};
use crate::reader::{List, Reader, Selection};
use crate::recent::Key;
use crate::scope::Class;
use crate::surveys::Survey;

/// With owners in more namespaces than this, one list of the whole cluster is cheaper.
const NAMESPACES_MAX: usize = 4;

/// Most of these lists are empty.
const LISTS_AT_ONCE: usize = 8;

const CONFIG_MAPS: (&str, &str) = ("", "configmaps");

/// No controller can make these again, so a search lists them whatever a survey says.
const DATA: [(&str, &str); 5] = [
    CLAIMS,
    SECRETS,
    CONFIG_MAPS,
    NAMESPACES,
    ("", "persistentvolumes"),
];

/// Whether the dependents of this resource's objects are saved. Other built-in kinds rarely own
/// what their controllers do not make again, and their deletions must stay cheap.
pub(super) fn applies(owner: &Resource) -> bool {
    revisions(owner).is_some() || is_custom_group(&owner.group)
}

fn revisions(owner: &Resource) -> Option<Resource> {
    match owner.id() {
        ("apps", "deployments") => Some(Resource::new("apps", "v1", "replicasets")),
        ("apps", "statefulsets") => Some(Resource::new("apps", "v1", "controllerrevisions")),
        _ => None,
    }
}

/// Objects whose dependents are still to be searched for.
#[derive(Default)]
pub(super) struct Owners {
    /// Set if they are the deletion's targets, and not the objects of CRDs.
    pub(super) target_kind: Option<String>,
    /// The empty one stands for cluster-scoped owners.
    namespaces: BTreeSet<String>,
    last_created: Duration,
}

impl Owners {
    pub(super) fn insert(&mut self, owner: &Metadata) {
        if self.namespaces.len() <= NAMESPACES_MAX || owner.namespace.is_empty() {
            self.namespaces.insert(owner.namespace.clone());
        }
        self.last_created = self
            .last_created
            .max(owner.created().unwrap_or(Duration::MAX));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.namespaces.is_empty()
    }

    fn is_cluster_scoped(&self) -> bool {
        self.namespaces.contains("")
    }

    fn is_cluster_wide(&self) -> bool {
        self.is_cluster_scoped() || self.namespaces.len() > NAMESPACES_MAX
    }
}

/// One collection that was searched.
pub(super) struct Listed {
    pub(super) resource: Resource,
    /// Empty for the whole cluster.
    pub(super) namespace: String,
    pub(super) objects: usize,
    owner_kinds: HashSet<Key>,
    is_complete: bool,
}

#[derive(Default)]
pub(super) struct Found {
    pub(super) lists: Vec<Listed>,
    pub(super) graph: Graph,
    /// The first reason why the graph is incomplete.
    pub(super) failure: Option<SaveError>,
    /// The kind of each resource, if discovery was read.
    kinds: Vec<(Resource, Key)>,
    /// The UIDs of all owners that have the targets' kind.
    peers: HashSet<Key>,
}

impl Found {
    /// What later searches must list: the descendants of the targets' kind, and unless those searches
    /// are churn, all that leads to data.
    fn survey(&self, time: Duration, is_churn: bool) -> Survey {
        let descendants = self.graph.removed_with(&self.peers);
        let used: HashSet<_> = descendants.iter().map(|dependent| dependent.list).collect();
        let (mut resources, mut owner_kinds) = (Vec::new(), HashSet::new());
        let mut rest: Vec<_> = self.lists.iter().enumerate().collect();
        loop {
            let leads_to_data = |resource: &Resource| {
                let mut kinds = self.kinds.iter();
                DATA.contains(&resource.id())
                    || kinds.any(|(of, kind)| of == resource && owner_kinds.contains(kind))
            };
            let is_needed = |(index, list): &mut (usize, &Listed)| {
                used.contains(index) || (!is_churn && leads_to_data(&list.resource))
            };
            let needed: Vec<_> = rest.extract_if(.., is_needed).collect();
            if needed.is_empty() {
                return Survey {
                    time,
                    resources,
                    owner_kinds,
                    failure: self.failure.clone(),
                };
            }
            for (_, list) in needed {
                owner_kinds.extend(list.owner_kinds.iter().copied());
                // A resource that is down must not delay every deletion.
                if list.is_complete || !is_custom_group(&list.resource.group) {
                    resources.push(list.resource.clone());
                }
            }
        }
    }
}

pub(super) async fn run(job: &Job<'_>, owners: &Owners) -> Found {
    // The other half of the time is for reading what it finds.
    let reader = job.reader.part(2).metadata_only();
    let search = Search {
        job,
        owners,
        reader,
    };
    match (
        &owners.target_kind,
        revisions(&job.deletion.target.resource),
    ) {
        (None, _) => Box::pin(search.everything()).await,
        (Some(_), None) => Box::pin(search.with_survey()).await,
        (Some(_), Some(revisions)) => {
            let data = [CLAIMS, SECRETS, CONFIG_MAPS]
                .map(|(group, plural)| Resource::new(group, "v1", plural));
            search
                .only(data.into_iter().chain([revisions]).collect(), None)
                .await
        }
    }
}

struct Search<'a> {
    job: &'a Job<'a>,
    owners: &'a Owners,
    reader: Reader<'a>,
}

impl Search<'_> {
    /// Searches everything, unless a recent search has shown where to look.
    async fn with_survey(&self) -> Found {
        let (deletion, owners) = (self.job.deletion, self.owners);
        let (target, surveys) = (&deletion.target, &self.job.bin.surveys);
        let is_controller = deletion.class() != Class::Person;
        let is_churn = is_controller && owners.is_cluster_scoped();
        let slot = surveys.slot(
            (target.resource.id(), &target.namespace, is_churn),
            clock::wall(),
        );
        let mut outdated = None;
        // It ends with a survey that began after the request arrived, at the latest.
        loop {
            let Ok(mut slot) = timeout_at(self.reader.deadline, slot.lock()).await else {
                return Found {
                    failure: Some(self.reader.timed_out()),
                    ..Found::default()
                };
            };
            let now = clock::wall();
            let is_fresh = |survey: &Survey| (deletion.arrived.1..now).contains(&survey.time);
            let is_usable = |survey: &Survey| {
                // A controller may delete new objects many times a second.
                let created = if is_controller {
                    Duration::ZERO
                } else {
                    owners.last_created
                };
                Some(survey.time) != outdated
                    && (is_fresh(survey) || survey.covers(created, is_churn, now))
            };
            let Some(survey) = slot.clone().filter(is_usable) else {
                let found = self.everything().await;
                *slot = Some(found.survey(now, is_churn));
                return found;
            };
            drop(slot);
            let is_fresh = is_fresh(&survey);
            let narrowed = (is_churn && !is_fresh).then_some(SaveError::Narrowed);
            let found = self
                .only(survey.resources, survey.failure.or(narrowed))
                .await;
            let is_explained = |list: &Listed| list.owner_kinds.is_subset(&survey.owner_kinds);
            if is_fresh || is_churn || found.lists.iter().all(is_explained) {
                return found;
            }
            outdated = Some(survey.time);
        }
    }

    async fn everything(&self) -> Found {
        let scope = &self.job.bin.settings.scope;
        let discovery = self.job.discover("", self.reader.part(2)).await;
        let (mut resources, mut kinds) = (Vec::new(), Vec::new());
        for stored in discovery.resources {
            let resource = Resource::new(&stored.group, &stored.version, &stored.plural);
            // All pods and endpoints of a cluster would take long, and controllers make them again.
            let is_too_large = self.owners.is_cluster_wide()
                && scope.is_derived(resource.id())
                && resource.group != "apps";
            // A namespaced object cannot own one that is not.
            if (stored.is_namespaced || self.owners.is_cluster_scoped()) && !is_too_large {
                kinds.push((resource.clone(), Key::of(&stored.kind)));
                resources.push(resource);
            }
        }
        let failure = discovery.unread.first().map(SaveError::unread);
        Found {
            kinds,
            ..self.only(resources, failure).await
        }
    }

    async fn only(&self, mut resources: Vec<Resource>, failure: Option<SaveError>) -> Found {
        let namespaces = match self.owners.is_cluster_wide() {
            true => vec![String::new()],
            false => self.owners.namespaces.iter().cloned().collect(),
        };
        resources.retain(|resource| self.job.bin.settings.scope.has_resource(resource.id()));
        // A volume is retained only if its claim is saved before time or space runs out.
        resources.sort_by_key(|resource| resource.id() != CLAIMS);
        let mut lists = Vec::new();
        for resource in &resources {
            lists.extend(namespaces.iter().map(|namespace| Listed {
                resource: resource.clone(),
                namespace: namespace.clone(),
                objects: 0,
                owner_kinds: HashSet::new(),
                is_complete: false,
            }));
        }
        let found = Mutex::new(Found {
            failure,
            ..Found::default()
        });
        let mut reads = Vec::new();
        for (index, list) in lists.iter_mut().enumerate() {
            reads.push(self.read(index, list, &found));
        }
        let results: Vec<_> = stream::iter(reads)
            .buffer_unordered(LISTS_AT_ONCE)
            .collect()
            .await;
        let mut found = found.into_inner();
        found.failure = found.failure.or(results.into_iter().find_map(Result::err));
        Found { lists, ..found }
    }

    async fn read(
        &self,
        index: usize,
        list: &mut Listed,
        found: &Mutex<Found>,
    ) -> Result<(), SaveError> {
        let _permit = self.reader.permit(&self.job.bin.live.searches).await?;
        let path = list.resource.collection(&list.namespace);
        if let Some(objects) = self.reader.cached_list(&path).await? {
            list.is_complete = true;
            return self.insert(index, list, &objects, &mut found.lock());
        }
        let mut pages = List::new(path, &Selection::default());
        while let Some(items) = pages.next(&self.reader).await? {
            self.insert(index, list, &items.objects, &mut found.lock())?;
        }
        list.is_complete = true;
        Ok(())
    }

    fn insert(
        &self,
        index: usize,
        list: &mut Listed,
        objects: &[Bytes],
        found: &mut Found,
    ) -> Result<(), SaveError> {
        let scope = &self.job.bin.settings.scope;
        list.objects += objects.len();
        for json in objects {
            let malformed = |error| {
                SaveError::read(
                    list.resource.collection(""),
                    &sluice_kube::Error::Malformed(error),
                )
            };
            let object = raw::typed::<Head>(json).map_err(malformed)?.metadata;
            list.owner_kinds.extend(object.owner_kinds().map(Key::of));
            if let Some(kind) = &self.owners.target_kind {
                found.peers.extend(object.owners_of_kind(kind).map(Key::of));
            }
            let is_wanted =
                !object.is_terminating() && scope.has_object(list.resource.id(), &object, true);
            found.graph.insert(object, index, is_wanted)?;
        }
        Ok(())
    }
}
