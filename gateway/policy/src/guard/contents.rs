//! What the deletion of a namespace or a CRD would take with it, found by live reads.

use futures_util::future::try_join_all;
use serde_json::Value;

use super::object::{Labelled as _, is_terminating, items, replicas, text};
use super::operation::Resource;
use super::scope::{Kruise, Scope};
use super::state::{ClusterState, Pages, escape};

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
    state: &impl ClusterState,
) -> Result<Option<String>, String> {
    if !holds(resource) {
        return Ok(None);
    }
    let must_be_empty = scope.protection(object).kruise == Kruise::Cascading;
    if resource.plural == "namespaces" {
        if must_be_empty && let Some(found) = in_use(object.name(), state).await? {
            return Ok(Some(found.to_owned()));
        }
        return in_namespace(scope, object.name(), state).await;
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
    let all = Pages::new(&custom.path("", ""), "", "");
    if must_be_empty && all.find(state, |it| !is_terminating(it)).await?.is_some() {
        return Ok(Some("objects".to_owned()));
    }
    protected_in(scope, custom, "", state).await
}

/// What OpenKruise's `Cascading` means for a namespace.
async fn in_use(
    namespace: &str,
    state: &impl ClusterState,
) -> Result<Option<&'static str>, String> {
    let active = "status.phase!=Succeeded,status.phase!=Failed";
    let pods = Pages::new(&Resource::core("pods").path(namespace, ""), "", active);
    if pods.find(state, |it| !is_terminating(it)).await?.is_some() {
        return Ok(Some("active pods"));
    }
    let path = Resource::core("persistentvolumeclaims").path(namespace, "");
    let is_bound = |it: &Value| text(it, "/status/phase") == "Bound" && !is_terminating(it);
    let bound = Pages::new(&path, "", "").find(state, is_bound).await?;
    Ok(bound.map(|_| "bound volume claims"))
}

async fn protected_in(
    scope: &Scope,
    resource: Resource<'_>,
    namespace: &str,
    state: &impl ClusterState,
) -> Result<Option<String>, String> {
    if scope.excludes(resource) {
        return Ok(None);
    }
    for selector in scope.selectors() {
        let pages = Pages::new(&resource.path(namespace, ""), &selector, "");
        let is_held = |it: &Value| is_protected(scope, it) && !is_terminating(it);
        if pages.find(state, is_held).await?.is_some() {
            return Ok(Some(format!("protected {}", resource.qualified())));
        }
    }
    Ok(None)
}

async fn in_namespace(
    scope: &Scope,
    namespace: &str,
    state: &impl ClusterState,
) -> Result<Option<String>, String> {
    let discovered = discover(scope, state).await?;
    let mut resources: Vec<Resource<'_>> = Vec::new();
    for (group, version, list) in &discovered {
        for entry in items(list, "/resources") {
            let plural = text(entry, "/name");
            let has_verb = |verb: &str| items(entry, "/verbs").iter().any(|it| it == verb);
            if entry.get("namespaced") == Some(&Value::Bool(true))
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
            searches.push(protected_in(scope, *resource, namespace, state));
        }
        if let Some(found) = try_join_all(searches).await?.into_iter().flatten().next() {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// The resource list of every group version, each group's preferred version first.
async fn discover(
    scope: &Scope,
    state: &impl ClusterState,
) -> Result<Vec<(String, String, Value)>, String> {
    let groups = state.read("/apis").await?.unwrap_or_default();
    let mut versions = vec![("", "v1", "/api/v1".to_owned())];
    for group in items(&groups, "/groups") {
        let name = text(group, "/name");
        let whole_group = Resource {
            group: name,
            version: "",
            plural: "",
        };
        // Metrics APIs store nothing, and are often unavailable.
        if name.ends_with("metrics.k8s.io") || scope.excludes(whole_group) {
            continue;
        }
        for version in items(group, "/versions") {
            let version = text(version, "/version");
            versions.push((
                name,
                version,
                format!("/apis/{}/{}", escape(name), escape(version)),
            ));
        }
    }
    let mut found = Vec::new();
    for batch in versions.chunks(READS_MAX) {
        let mut reads = Vec::new();
        for (_, _, path) in batch {
            reads.push(state.read(path));
        }
        let lists = try_join_all(reads).await?;
        for ((group, version, _), list) in batch.iter().zip(lists) {
            found.extend(list.map(|it| ((*group).to_owned(), (*version).to_owned(), it)));
        }
    }
    Ok(found)
}
