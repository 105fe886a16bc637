//! What the deletion of a namespace, a CRD or a claim would take with it, found by live reads.

use futures_util::future::try_join_all;
use serde_json::Value;
use sluice_kube::{
    ApiGroup, ApiResource, Contents, Malformed, Path, StoredResource, api_versions,
    is_metrics_group,
};

use super::object::{Labelled as _, condition, is_terminating, items, replicas, text, uid};
use super::operation::Resource;
use super::reader::{List, ReadError, Reader};
use super::scope::{KRUISE, Kruise, Scope};

/// Concurrent reads of one search: a namespace has dozens of resources to list.
const READS_MAX: usize = 8;

pub(super) const VOLUMES: Resource<'static> = Resource::core("persistentvolumes");

/// An object whose deletion destroys others without an owner reference.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Container {
    Namespace,
    Definition,
    /// A PersistentVolumeClaim, whose volume is reclaimed.
    Claim,
}

impl Container {
    pub(super) fn of(resource: Resource<'_>) -> Option<Self> {
        match (resource.group, resource.plural) {
            ("", "namespaces") => Some(Container::Namespace),
            ("", "persistentvolumeclaims") => Some(Container::Claim),
            ("apiextensions.k8s.io", "customresourcedefinitions") => Some(Container::Definition),
            _ => None,
        }
    }
}

/// Namespaces, CRDs, claims and volumes, which the admission policy protects too.
pub(super) fn holds_data(resource: Resource<'_>) -> bool {
    Container::of(resource).is_some() || resource.is("", VOLUMES.plural)
}

/// Whether `cascadingDelete` reads more than the metadata of the objects that a selector finds.
pub(super) fn needs_contents(resource: Resource<'_>, selector: &str) -> bool {
    selector == KRUISE
        || holds_data(resource)
        || resource.is("", "pods")
        || resource.is("batch", "jobs")
}

/// Whether `cascadingDelete` forbids the deletion of the object for its own sake.
pub(super) fn is_protected(scope: &Scope, resource: Resource<'_>, object: &Value) -> bool {
    let protection = scope.protection(object);
    (protection.is_unconditional() || (protection.is_some() && replicas(object) > Some(0)))
        && scope.includes(resource, object)
        && !is_terminating(object)
        && (scope.lists_resources || !is_finished(resource, object))
}

/// Jobs and their pods inherit the label of a template, and have nothing to lose once they end.
pub(super) fn is_finished(resource: Resource<'_>, object: &Value) -> bool {
    match (resource.group, resource.plural) {
        ("batch", "jobs") => ["Complete", "Failed"]
            .iter()
            .any(|it| condition(object, it).is_some()),
        ("", "pods") => matches!(text(object, "/status/phase"), "Succeeded" | "Failed"),
        _ => false,
    }
}

/// Describes what keeps `object` from being deleted. It names no object, since the caller may not
/// be allowed to list them.
pub(super) async fn find(
    scope: &Scope,
    resource: Resource<'_>,
    object: &Value,
    reader: &impl Reader,
) -> Result<Option<String>, ReadError> {
    let must_be_empty = scope.protection(object).kruise == Kruise::Cascading
        && scope.has_resource(resource)
        && scope.includes(resource, object);
    match Container::of(resource) {
        None => Ok(None),
        Some(Container::Claim) => bound_volume(scope, object, reader).await,
        Some(Container::Definition) => in_definition(scope, object, must_be_empty, reader).await,
        Some(Container::Namespace) => {
            let name = object.name();
            if must_be_empty && let Some(found) = in_use(name, reader).await? {
                return Ok(Some(found.to_owned()));
            }
            if scope.has_namespace(name)
                && let Some(found) = in_namespace(scope, name, reader).await?
            {
                return Ok(Some(found));
            }
            let is_claimed =
                |it: &Value| is_bound(it) && text(it, "/spec/claimRef/namespace") == name;
            let has_volume = scope.has_volumes()
                && any_protected(scope, VOLUMES, "", is_claimed, reader).await?;
            Ok(has_volume.then(|| "the claim of a protected PersistentVolume".to_owned()))
        }
    }
}

fn is_bound(object: &Value) -> bool {
    text(object, "/status/phase") == "Bound"
}

async fn bound_volume(
    scope: &Scope,
    claim: &Value,
    reader: &impl Reader,
) -> Result<Option<String>, ReadError> {
    let name = text(claim, "/spec/volumeName");
    if name.is_empty() || !scope.has_volumes() {
        return Ok(None);
    }
    let volume = reader.get(VOLUMES.api().object("", name)).await?;
    let is_held = volume.is_some_and(|volume| {
        text(&volume, "/spec/claimRef/uid") == uid(claim) && is_protected(scope, VOLUMES, &volume)
    });
    Ok(is_held.then(|| "a protected PersistentVolume".to_owned()))
}

async fn in_definition(
    scope: &Scope,
    object: &Value,
    must_be_empty: bool,
    reader: &impl Reader,
) -> Result<Option<String>, ReadError> {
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
    let all = List::new(custom, "", "", "").with_contents(false);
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
    let has_bound = claims
        .any(reader, |it| is_bound(it) && !is_terminating(it))
        .await?;
    Ok(has_bound.then_some("bound volume claims"))
}

async fn protected_in(
    scope: &Scope,
    resource: Resource<'_>,
    namespace: &str,
    reader: &impl Reader,
) -> Result<Option<String>, ReadError> {
    let is_found = scope.has_contents(resource)
        && any_protected(scope, resource, namespace, |_| true, reader).await?;
    Ok(is_found.then(|| format!("protected {}", resource.qualified())))
}

async fn any_protected(
    scope: &Scope,
    resource: Resource<'_>,
    namespace: &str,
    is_wanted: impl Fn(&Value) -> bool,
    reader: &impl Reader,
) -> Result<bool, ReadError> {
    for selector in scope.selectors() {
        let list = List::new(resource, namespace, &selector, "")
            .with_contents(needs_contents(resource, &selector));
        if list
            .any(reader, |object| {
                is_wanted(object) && is_protected(scope, resource, object)
            })
            .await?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn in_namespace(
    scope: &Scope,
    namespace: &str,
    reader: &impl Reader,
) -> Result<Option<String>, ReadError> {
    let shared = reader
        .resources_in(namespace, &|group| scope.has_group(group))
        .await;
    let resources = match shared {
        Some(resources) => resources,
        None => discover(scope, reader).await?,
    };
    for batch in resources.chunks(READS_MAX) {
        let mut searches = Vec::new();
        for found in batch {
            let resource = Resource::new(&found.group, &found.version, &found.plural);
            searches.push(protected_in(scope, resource, namespace, reader));
        }
        if let Some(found) = try_join_all(searches).await?.into_iter().flatten().next() {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// All stored resources that are namespaced. Unlike the shared search, it fails if an API is unread.
async fn discover(scope: &Scope, reader: &impl Reader) -> Result<Vec<StoredResource>, ReadError> {
    let groups = entries(Path::fixed("/apis"), ApiGroup::all_in, reader).await?;
    let apis = api_versions(&groups, |group| {
        !is_metrics_group(group) && scope.has_group(group)
    });
    let mut contents = Contents::default();
    for batch in apis.chunks(READS_MAX) {
        let mut reads = Vec::new();
        for [group, version] in batch {
            let path = Path::group_version(group, version);
            reads.push(entries(path, ApiResource::all_in, reader));
        }
        let documents = try_join_all(reads).await?;
        for ([group, version], document) in batch.iter().zip(documents) {
            contents.add(group, version, &document);
        }
    }
    contents.resources.retain(|found| found.is_namespaced);
    Ok(contents.resources)
}

/// The entries of a discovery document; none if the document is gone.
async fn entries<T>(
    path: Path,
    decode: fn(&Value) -> Result<Vec<T>, Malformed>,
    reader: &impl Reader,
) -> Result<Vec<T>, ReadError> {
    let document = reader.get(path.clone()).await?.unwrap_or_default();
    decode(&document)
        .map_err(|error| ReadError::Failed(path, sluice_kube::Error::from(error).into()))
}
