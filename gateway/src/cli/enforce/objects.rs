//! Applies and deletes Kubernetes objects as the operator.

use http::{Method, StatusCode};
use serde_json::{Value, json};
use sluice_core::text::printable;
use sluice_kube::{Error, Path, Request, Resource};

use super::error::SwitchError;
use super::target::Target;
use crate::cli::audit_files::warn;
use crate::cli::check::manifests;
use crate::cli::output::{OutputFormat, print, structured};
use crate::direct_api::{Api, items, text};
use crate::live::admission;

/// With it, a later `kubectl apply` removes what its file no longer has.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

#[derive(Clone)]
pub(super) enum Change {
    Apply(Value),
    /// An object that does not exist is no error.
    Delete(Value),
}

impl Change {
    pub(super) fn preview(&self) -> String {
        match self {
            Change::Apply(object) => {
                let yaml = structured(OutputFormat::Yaml, object).unwrap_or_default();
                let lines = String::from_iter(yaml.lines().map(|line| format!("    {line}\n")));
                format!("would apply {}:\n{lines}", name_of(object))
            }
            Change::Delete(object) => format!("would delete {}, if it exists\n", name_of(object)),
        }
    }
}

fn name_of(object: &Value) -> String {
    let mut name = format!(
        "{} {}",
        text(object, "/kind"),
        text(object, "/metadata/name")
    );
    let namespace = text(object, "/metadata/namespace");
    if !namespace.is_empty() {
        name += &format!(" in {namespace}");
    }
    printable(&name)
}

/// It guesses the plural, which is right for every kind in a site's files.
fn collection_of(object: &Value) -> Path {
    let api_version = text(object, "/apiVersion");
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let kind = text(object, "/kind").to_lowercase();
    let plural = match kind.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None => format!("{kind}s"),
    };
    Resource::new(group, version, &plural).collection(text(object, "/metadata/namespace"))
}

fn path_of(object: &Value) -> Path {
    collection_of(object).join(text(object, "/metadata/name"))
}

/// The changes that replace the admission policy that warns with `policy`, which may be empty.
pub(super) async fn denial(operator: &Api, policy: &[Value]) -> Result<Vec<Change>, SwitchError> {
    if policy.is_empty() {
        return Ok(Vec::new());
    }
    let path = Path::group_version("admissionregistration.k8s.io", "v1");
    let group = operator.client().get(path).await;
    let group = group.map_err(|error| SwitchError::Request {
        action: "find out whether the cluster has admission policies".to_owned(),
        error,
    })?;
    let mut resources = items(&group, "/resources").iter();
    if !resources.any(|resource| text(resource, "/name") == "validatingadmissionpolicies") {
        warn("the admission policy needs Kubernetes 1.30, so only the gateways will guard");
        return Ok(Vec::new());
    }
    let warning = manifests::parse(&admission::manifest(false));
    let applied = policy.iter().cloned().map(Change::Apply);
    let deleted = warning.into_iter().rev().map(Change::Delete);
    Ok(applied.chain(deleted).collect())
}

pub(super) async fn change_all(target: &Target, changes: &[Change]) -> Result<(), SwitchError> {
    let api = target.connect()?;
    for change in changes {
        let (verb, object, result) = match change {
            Change::Apply(object) => ("apply", object, Box::pin(apply(&api, object)).await),
            Change::Delete(object) => ("delete", object, delete(&api, object).await),
        };
        let name = name_of(object);
        let outcome = result.map_err(|error| SwitchError::Request {
            action: format!("{verb} {name}"),
            error,
        })?;
        if let Some(outcome) = outcome {
            print(&format!("{outcome} {name}\n"))?;
        }
    }
    Ok(())
}

/// A merge patch replaces whole lists, so the webhook of a removed replica goes whoever added it.
/// Server-side apply would keep that of kubectl. Other people's labels and fields stay.
async fn apply(api: &Api, object: &Value) -> Result<Option<&'static str>, Error> {
    let mut annotated = object.clone();
    if let Some(metadata) = annotated.get_mut("metadata").and_then(Value::as_object_mut) {
        let annotations = metadata.entry("annotations").or_insert(json!({}));
        if let Some(annotations) = annotations.as_object_mut() {
            annotations.insert(LAST_APPLIED.to_owned(), object.to_string().into());
        }
    }
    let send = |method, path, media_type| {
        let request = Request::new(method, path).param("fieldManager", "sluice");
        let request = request.body(media_type, annotated.to_string().into());
        api.client().send(request)
    };
    let mut response = send(
        Method::PATCH,
        path_of(object),
        "application/merge-patch+json",
    )
    .await?;
    if response.status == StatusCode::NOT_FOUND {
        response = send(Method::POST, collection_of(object), "application/json").await?;
    }
    response.success().map(|_| Some("applied"))
}

async fn delete(api: &Api, object: &Value) -> Result<Option<&'static str>, Error> {
    let request = Request::new(Method::DELETE, path_of(object));
    let response = api.client().send(request).await?;
    if response.status == StatusCode::NOT_FOUND {
        return Ok(None);
    }
    response.success().map(|_| Some("deleted"))
}
