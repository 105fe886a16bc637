//! The dependents of one owner that no controller can make again as they were.
//!
//! They are saved with the owner, because the garbage collector often bypasses the gateway. To
//! keep a deletion cheap, the search reads metadata from the apiserver's cache. If it fails, the
//! batch says so and the deletion goes ahead.

use std::collections::HashSet;

use futures_util::future::join_all;
use sluice_kube::{Encoding, METADATA_LIST, Request};
use sluice_objects::raw;

use super::dependents::{Candidate, doomed};
use super::job::{Job, Role};
use crate::error::SaveError;
use crate::object::{Head, Resource};
use crate::reader::{Items, List, Reader, Selection};
use crate::recent::Key;

/// The group and plural of a resource in version `v1`.
type Id = (&'static str, &'static str);

const CLAIMS: Id = ("", "persistentvolumeclaims");
const STATEFUL_SETS: Id = ("apps", "statefulsets");
const REVISIONS: Id = ("apps", "controllerrevisions");

/// Dependents that are read at the same time.
const READS_AT_ONCE: usize = 8;

/// Where to look for the dependents of an object of this resource. Claims matter most, and are first.
pub(super) fn resources_for(owner: &Resource) -> &'static [Id] {
    match owner.id() {
        ("apps", "deployments") => &[("apps", "replicasets")],
        STATEFUL_SETS => &[CLAIMS, REVISIONS],
        (group, _) if group.contains('.') && !group.ends_with(".k8s.io") => &[
            CLAIMS,
            ("", "secrets"),
            ("", "configmaps"),
            STATEFUL_SETS,
            REVISIONS,
        ],
        _ => &[],
    }
}

/// Saves what goes with `owners`, which are the deletion's targets.
pub(super) async fn save(job: &Job<'_>, owners: HashSet<Key>) -> Result<(), SaveError> {
    let (target, scope) = (&job.deletion.target, &job.bin.settings.scope);
    if owners.is_empty() || target.namespace.is_empty() {
        return Ok(());
    }
    let ids = resources_for(&target.resource).iter();
    let ids = ids.filter(|it| scope.has_resource(**it));
    let resources: Vec<_> = ids.map(|it| Resource::new(it.0, "v1", it.1)).collect();
    let (search, mut lists) = (job.reader.part(2), Vec::new());
    for resource in &resources {
        lists.push(metadata(&search, resource, &target.namespace));
    }
    let (mut candidates, mut places, mut totals) = (Vec::new(), Vec::new(), Vec::new());
    for (resource, heads) in resources.iter().zip(join_all(lists).await) {
        if let Err(error) = &heads {
            job.note(resource, &target.namespace, "*", error).await;
        }
        let heads = heads.unwrap_or_default();
        totals.push(heads.len());
        let objects = heads.into_iter().map(|it| it.metadata);
        for object in objects.filter(|it| it.owners().next().is_some()) {
            candidates.push(Candidate {
                uid: Key::of(&object.uid),
                owners: object.owners().map(Key::of).collect(),
                place: places.len(),
            });
            places.push((resource, object.name));
        }
    }
    let (uids, found) = doomed(owners, candidates);
    for (resource, total) in resources.iter().zip(totals) {
        let found = found.iter().filter_map(|it| places.get(*it));
        let names: Vec<_> = found
            .filter(|it| it.0 == resource)
            .map(|it| &*it.1)
            .collect();
        read(job, resource, (&names, total), &uids).await?;
    }
    Ok(())
}

/// Saves the objects with these `names`, of the `total` that the namespace has.
async fn read(
    job: &Job<'_>,
    resource: &Resource,
    (names, total): (&[&str], usize),
    uids: &HashSet<Key>,
) -> Result<(), SaveError> {
    let collection = resource.collection(&job.deletion.target.namespace);
    let only_doomed = |mut items: Items| {
        let is_doomed = |it: Head| uids.contains(&Key::of(&it.metadata.uid));
        (items.objects).retain(|it| raw::typed(it).is_ok_and(is_doomed));
        items
    };
    // A list is faster than many GETs, unless it is mostly of other objects.
    if names.len() > 2 * READS_AT_ONCE && names.len() >= total / 4 {
        let mut list = List::new(collection, &Selection::default());
        while let Some(items) = list.next(&job.reader).await? {
            job.add(resource, &only_doomed(items), Role::Content)
                .await?;
        }
        return Ok(());
    }
    for names in names.chunks(READS_AT_ONCE) {
        let mut reads = Vec::new();
        for name in names {
            reads.push(job.reader.get(collection.clone().join(name)));
        }
        for object in join_all(reads).await {
            let (kind, objects) = (String::new(), Vec::from_iter(object?));
            job.add(
                resource,
                &only_doomed(Items { kind, objects }),
                Role::Content,
            )
            .await?;
        }
    }
    Ok(())
}

async fn metadata(
    reader: &Reader<'_>,
    resource: &Resource,
    namespace: &str,
) -> Result<Vec<Head>, SaveError> {
    // A consistent list could wait 100 ms for the cache, and the collector's view is no newer.
    let path = resource.collection(namespace);
    let request = Request::get(path.clone()).param("resourceVersion", 0);
    let response = reader.client().send(request.accept(METADATA_LIST)).await;
    let list = response.and_then(|it| Ok(raw::list(Encoding::Json, &it.success()?.body)?));
    let list = list.map_err(|error| SaveError::read(path, &error))?;
    let heads = list.items.iter().filter_map(|it| raw::typed(it).ok());
    Ok(heads.collect())
}
