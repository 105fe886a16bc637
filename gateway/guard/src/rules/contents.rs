//! What the deletion of a namespace or a CRD would take with it, found by live reads.

use futures_util::future::try_join_all;
use serde::de::DeserializeOwned;
use serde_json::Value;
use sluice_kube::{ApiGroup, ApiResource, Malformed, Path};

use super::object::{Labelled as _, is_terminating, items, replicas, text};
use super::operation::Resource;
use super::reader::{List, ReadError, Reader};
use super::scope::{Kruise, Scope};

/// Concurrent reads of one search: a namespace has dozens of resources to list.
const READS_MAX: usize = 8;

/// Whether deleting an object of this resource deletes others without an owner reference.
pub(super) fn holds(resource: Resource<'_>) -> bool {
    resource.is("", "namespaces")
        || resource.is("apiextensions.k8s.io", "customresourcedefinitions")
}

/// Whether the object's own labels and fields forbid its deletion.
pub(super) fn is_protected(scope: &Scope, object: &Value) -> bool {
    let protection = scope.protection(object);
    protection.is_unconditional() || (protection.is_some() && replicas(object) > Some(0))
}

/// Describes what keeps `object` from being deleted. It names no object, since the caller may not
/// be allowed to list them.
pub(super) async fn find(
    scope: &Scope,
    resource: Resource<'_>,
    object: &Value,
    reader: &impl Reader,
) -> Result<Option<String>, ReadError> {
    if !holds(resource) {
        return Ok(None);
    }
    let must_be_empty = scope.protection(object).kruise == Kruise::Cascading;
    if resource.plural == "namespaces" {
        if must_be_empty && let Some(found) = in_use(object.name(), reader).await? {
            return Ok(Some(found.to_owned()));
        }
        return in_namespace(scope, object.name(), reader).await;
    }
    let is_served = |it: &&Value| it.get("served") == Some(&Value::Bool(true));
    // The storage version needs no conversion webhook, which may be gone already.
    let served = items(object, "/spec/versions").iter().filter(is_served);
    let Some(version) = served.max_by_key(|it| it.get("storage") == Some(&Value::Bool(true)))
    else {
        return Ok(None);
    };
    let custom = Resource {
        group: text(object, "/spec/group"),
        version: text(version, "/name"),
        plural: text(object, "/spec/names/plural"),
    };
    let all = List::new(custom, "", "", "");
    if must_be_empty && all.any(reader, |it| !is_terminating(it)).await? {
        return Ok(Some("objects".to_owned()));
    }
    protected_in(scope, custom, "", reader).await
}

/// What OpenKruise's `Cascading` means for a namespace.
async fn in_use(namespace: &str, reader: &impl Reader) -> Result<Option<&'static str>, ReadError> {
    let active = "status.phase!=Succeeded,status.phase!=Failed";
    let pods = List::new(Resource::core("pods"), namespace, "", active);
    if pods.any(reader, |it| !is_terminating(it)).await? {
        return Ok(Some("active pods"));
    }
    let claims = List::new(Resource::core("persistentvolumeclaims"), namespace, "", "");
    let is_bound = |it: &Value| text(it, "/status/phase") == "Bound" && !is_terminating(it);
    let has_bound = claims.any(reader, is_bound).await?;
    Ok(has_bound.then_some("bound volume claims"))
}

async fn protected_in(
    scope: &Scope,
    resource: Resource<'_>,
    namespace: &str,
    reader: &impl Reader,
) -> Result<Option<String>, ReadError> {
    if scope.excludes(resource) {
        return Ok(None);
    }
    for selector in scope.selectors() {
        let pages = List::new(resource, namespace, &selector, "");
        let is_held = |it: &Value| is_protected(scope, it) && !is_terminating(it);
        if pages.any(reader, is_held).await? {
            return Ok(Some(format!("protected {}", resource.qualified())));
        }
    }
    Ok(None)
}

async fn in_namespace(
    scope: &Scope,
    namespace: &str,
    reader: &impl Reader,
) -> Result<Option<String>, ReadError> {
    let discovered = discover(scope, reader).await?;
    let mut resources: Vec<Resource<'_>> = Vec::new();
    for (group, version, list) in &discovered {
        for entry in list {
            let plural = entry.name.as_str();
            let has_verb = |verb: &str| entry.verbs.iter().any(|it| it == verb);
            if entry.namespaced
                && has_verb("list")
                && has_verb("delete")
                && !resources.iter().any(|it| it.is(group, plural))
            {
                resources.push(Resource {
                    group,
                    version,
                    plural,
                });
            }
        }
    }
    for batch in resources.chunks(READS_MAX) {
        let mut searches = Vec::new();
        for resource in batch {
            searches.push(protected_in(scope, *resource, namespace, reader));
        }
        if let Some(found) = try_join_all(searches).await?.into_iter().flatten().next() {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// The resources of every group version, each group's preferred version first.
async fn discover(
    scope: &Scope,
    reader: &impl Reader,
) -> Result<Vec<(String, String, Vec<ApiResource>)>, ReadError> {
    let root = Path::fixed("/apis");
    let groups: Vec<ApiGroup> = entries(root.clone(), "groups", reader).await?;
    let mut versions = vec![("", "v1", Path::fixed("/api/v1"))];
    for group in &groups {
        let name = group.name.as_str();
        let whole_group = Resource {
            group: name,
            version: "",
            plural: "",
        };
        // Metrics APIs store nothing, and are often unavailable.
        if name.ends_with("metrics.k8s.io") || scope.excludes(whole_group) {
            continue;
        }
        for version in &group.versions {
            let version = version.version.as_str();
            versions.push((name, version, root.clone().join(name).join(version)));
        }
    }
    let mut found = Vec::new();
    for batch in versions.chunks(READS_MAX) {
        let mut reads = Vec::new();
        for (_, _, path) in batch {
            reads.push(entries(path.clone(), "resources", reader));
        }
        let lists = try_join_all(reads).await?;
        for ((group, version, _), list) in batch.iter().zip(lists) {
            found.push(((*group).to_owned(), (*version).to_owned(), list));
        }
    }
    Ok(found)
}

/// The list in one field of a discovery document; empty if the document is gone.
async fn entries<T: DeserializeOwned>(
    path: Path,
    field: &str,
    reader: &impl Reader,
) -> Result<Vec<T>, ReadError> {
    let mut document = reader.get(path.clone()).await?.unwrap_or_default();
    let list = document.get_mut(field).map(Value::take).unwrap_or_default();
    let list = serde_json::from_value::<Option<Vec<T>>>(list).map(Option::unwrap_or_default);
    list.map_err(|it| ReadError::Failed(path, Box::new(Malformed::from(it).into())))
}
