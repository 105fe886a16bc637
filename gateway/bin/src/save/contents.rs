//! The contents of a namespace or CRD, which the gateway may never see go.

use std::collections::HashSet;

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use serde::Deserialize;
use sluice_objects::raw;

use super::dependents::{self, Owners};
use super::job::{Job, Role};
use crate::error::SaveError;
use crate::object::{DEFINITIONS, Metadata, NAMESPACES, Resource};
use crate::reader::{List, READ_TIMEOUT, Reader, Selection, stores_nothing};

/// Lists of one deletion that run at once, so that a slow API does not hold up the rest.
pub(super) const LISTS_AT_ONCE: usize = 4;

/// Discovery documents are small.
const DISCOVERIES_AT_ONCE: usize = 16;

pub(super) enum Container {
    Namespace(String),
    Definition {
        uid: String,
        resource: Resource,
        is_namespaced: bool,
    },
}

impl Container {
    pub(super) fn of(resource: &Resource, object: &Metadata, json: &[u8]) -> Option<Self> {
        #[derive(Deserialize)]
        struct Definition {
            spec: Spec,
        }
        #[derive(Deserialize)]
        struct Spec {
            group: String,
            scope: String,
            names: Names,
            versions: Vec<Version>,
        }
        #[derive(Deserialize)]
        struct Names {
            plural: String,
        }
        #[derive(Deserialize)]
        struct Version {
            name: String,
            served: bool,
            storage: bool,
        }
        match resource.id() {
            NAMESPACES => Some(Container::Namespace(object.name.clone())),
            DEFINITIONS => {
                let spec = raw::typed::<Definition>(json).ok()?.spec;
                // The storage version needs no conversion webhook, which may be gone already.
                let served = spec.versions.iter().filter(|it| it.served);
                let version = served.max_by_key(|it| it.storage)?;
                Some(Container::Definition {
                    uid: object.uid.clone(),
                    resource: Resource::new(&spec.group, &version.name, &spec.names.plural),
                    is_namespaced: spec.scope == "Namespaced",
                })
            }
            _ => None,
        }
    }
}

pub(super) async fn save(job: &Job<'_>, container: &Container) -> Result<(), SaveError> {
    match container {
        Container::Namespace(name) => namespace(job, name).await,
        Container::Definition { resource, .. }
            if !job.bin.settings.scope.has_resource(resource.id()) =>
        {
            Ok(())
        }
        Container::Definition {
            uid,
            resource,
            is_namespaced,
        } => {
            let mut owners = Owners::new(uid, *is_namespaced);
            let mut list = List::new(resource.collection(""), &Selection::default());
            let objects = async {
                while let Some(items) = list.next(&job.reader).await? {
                    job.add(resource, &items, Role::Content).await?;
                    owners.extend(&items);
                }
                Ok(())
            };
            match objects.await {
                Ok(()) => dependents::save(job, resource, owners).await,
                Err(error) => {
                    job.fail(resource, "", "*", error).await;
                    Ok(())
                }
            }
        }
    }
}

async fn namespace(job: &Job<'_>, namespace: &str) -> Result<(), SaveError> {
    let discovery = discover(job, job.reader.part(3)).await;
    for (group, error) in discovery.failures {
        job.fail(&group, namespace, "*", error).await;
    }
    // The resources of a stuck aggregated API would time out one after another.
    let stuck = &Mutex::new(Vec::<(String, SaveError)>::new());
    let list = |resource: Resource| async move {
        let same_group = |it: &&(String, SaveError)| it.0 == resource.group;
        let earlier = stuck.lock().iter().find(same_group).map(|it| it.1.clone());
        let started = tokio::time::Instant::now();
        let result = match earlier {
            Some(error) => Err(error),
            None => objects(job, &resource, namespace).await,
        };
        match result {
            Err(error) if error.is_local() => {
                // The core group is never aggregated.
                if started.elapsed() >= READ_TIMEOUT && !resource.group.is_empty() {
                    stuck.lock().push((resource.group.clone(), error.clone()));
                }
                job.fail(&resource, namespace, "*", error).await;
                None
            }
            result => result.err(),
        }
    };
    let namespaced = discovery.resources.into_iter().filter(|it| it.1);
    let lists: Vec<_> = namespaced.map(|it| list(it.0)).collect();
    let mut results = stream::iter(lists).buffer_unordered(LISTS_AT_ONCE);
    // Each list runs to its own end: cancelling one in the middle of a write would lose the file.
    let mut first = None;
    while let Some(error) = results.next().await {
        first = first.or(error);
    }
    first.map_or(Ok(()), Err)
}

async fn objects(job: &Job<'_>, resource: &Resource, namespace: &str) -> Result<(), SaveError> {
    let mut list = List::new(resource.collection(namespace), &Selection::default());
    while let Some(items) = list.next(&job.reader).await? {
        job.add(resource, &items, Role::Content).await?;
    }
    Ok(())
}

#[derive(Default)]
pub(super) struct Discovery {
    /// Each resource in scope once, with whether it is namespaced. Built-in ones come first.
    pub(super) resources: Vec<(Resource, bool)>,
    /// API groups that could not be read, as resources without a name.
    failures: Vec<(Resource, SaveError)>,
}

pub(super) async fn discover(job: &Job<'_>, reader: Reader<'_>) -> Discovery {
    let (scope, mut found) = (&job.bin.settings.scope, Discovery::default());
    let mut versions = vec![Resource::new("", "v1", "")];
    let groups = reader.client().groups().await.unwrap_or_else(|error| {
        let failure = (Resource::default(), SaveError::read("/apis", &error));
        found.failures.push(failure);
        Vec::new()
    });
    for group in groups.iter().filter(|it| scope.has_group(&it.name)) {
        // The preferred version is listed first, but may lack some of the group's resources.
        let each = group.versions.iter();
        versions.extend(each.map(|it| Resource::new(&group.name, &it.version, "")));
    }
    let read = |(index, api): (usize, Resource)| async move {
        let resources = reader.client().resources(&api.group, &api.version).await;
        (index, api, resources)
    };
    let reads: Vec<_> = versions.into_iter().enumerate().map(read).collect();
    let reads = stream::iter(reads).buffer_unordered(DISCOVERIES_AT_ONCE);
    let mut documents: Vec<_> = reads.collect().await;
    documents.sort_by_key(|it| it.0);
    let mut seen = HashSet::new();
    for (_, api, document) in documents {
        let entries = document.unwrap_or_else(|error| {
            if !stores_nothing(&error) {
                let path = format!("the API {}/{}", api.group, api.version);
                (found.failures).push((api.clone(), SaveError::read(path, &error)));
            }
            Vec::new()
        });
        for entry in entries {
            let has = |verb| entry.verbs.iter().any(|it| it == verb);
            let is_stored = !entry.name.contains('/') && has("list") && has("delete");
            if is_stored
                && scope.has_resource((&api.group, &entry.name))
                && seen.insert((api.group.clone(), entry.name.clone()))
            {
                let resource = Resource::new(&api.group, &api.version, &entry.name);
                found.resources.push((resource, entry.namespaced));
            }
        }
    }
    found
}
