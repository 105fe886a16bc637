//! The dependents of one owner that no controller can make again as they were.
//!
//! They are saved with the owner, because the garbage collector often bypasses the gateway. To
//! keep a deletion cheap, the search reads metadata from the apiserver's cache, and is best effort.

use std::collections::HashSet;

use futures_util::future::join_all;
use sluice_kube::{Encoding, METADATA_LIST, Request};
use sluice_objects::raw;

use super::dependents::{Candidate, doomed};
use super::job::{Job, Role};
use crate::error::SaveError;
use crate::object::{Head, Resource};
use crate::reader::{Items, Reader};
use crate::recent::Key;

/// The group and plural of a resource in version `v1`.
type Id = (&'static str, &'static str);

const CLAIMS: Id = ("", "persistentvolumeclaims");
const STATEFUL_SETS: Id = ("apps", "statefulsets");
const REVISIONS: Id = ("apps", "controllerrevisions");

/// Where to look for the dependents of an object of this resource.
pub(super) fn resources_for(owner: &Resource) -> &'static [Id] {
    match owner.id() {
        ("apps", "deployments") => &[("apps", "replicasets")],
        STATEFUL_SETS => &[REVISIONS, CLAIMS],
        (group, _) if group.contains('.') && !group.ends_with(".k8s.io") => &[
            ("", "secrets"),
            ("", "configmaps"),
            STATEFUL_SETS,
            REVISIONS,
            CLAIMS,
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
        lists.push(owned_objects(&search, resource, &target.namespace));
    }
    let (mut candidates, mut places) = (Vec::new(), Vec::new());
    for (resource, heads) in resources.iter().zip(join_all(lists).await) {
        for object in heads.into_iter().flatten().map(|it| it.metadata) {
            candidates.push(Candidate {
                uid: Key::of(&object.uid),
                owners: object.owners().map(Key::of).collect(),
                place: places.len(),
            });
            places.push((resource, object.name));
        }
    }
    let (uids, found) = doomed(owners, candidates);
    let mut reads = Vec::new();
    for (resource, name) in found.into_iter().filter_map(|it| places.get(it)) {
        reads.push((*resource, resource.collection(&target.namespace).join(name)));
    }
    for (resource, path) in reads {
        let mut objects = Vec::from_iter(job.reader.get(path).await?);
        let is_doomed = |it: Head| uids.contains(&Key::of(&it.metadata.uid));
        objects.retain(|it| raw::typed(it).is_ok_and(is_doomed));
        let kind = String::new();
        job.add(resource, &Items { kind, objects }, Role::Content)
            .await?;
    }
    Ok(())
}

async fn owned_objects(
    reader: &Reader<'_>,
    resource: &Resource,
    namespace: &str,
) -> Option<Vec<Head>> {
    // A consistent list could wait 100 ms for the cache, and the collector's view is no newer.
    let request = Request::get(resource.collection(namespace)).param("resourceVersion", 0);
    let response = reader.client().send(request.accept(METADATA_LIST)).await;
    let list = raw::list(Encoding::Json, &response.ok()?.success().ok()?.body).ok()?;
    let heads = list.items.iter().filter_map(|it| raw::typed(it).ok());
    let has_owner = |it: &Head| it.metadata.owners().next().is_some();
    Some(heads.filter(has_owner).collect())
}
