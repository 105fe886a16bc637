//! Recognizes a protecting label that a controller copied to an object of its own making.
//!
//! The evidence is in `managedFields`, so every replica and the webhook see it, also for objects
//! that were created behind the gateway's back. Without evidence, the label protects.

use serde_json::Value;

use super::contents::holds_data;
use super::object::{annotation, items, text};
use super::operation::{Operation, Resource};
use super::scope::{Scope, is_workload};

/// How the field managers of clients begin that write manifests as they were given, and so copy
/// nothing. Most tools are recognized without this, because they apply. `Mozilla` is a
/// person in a browser.
#[rustfmt::skip]
const TOOLS: &[&str] = &[
    "argocd", "curl", "flux", "hashicorp", "helm", "kapp", "kubectl", "kustomize", "mozilla",
    "openapi-generator", "pulumi", "terraform",
];

/// What client-side apply and the Helm library leave on an object, whichever program runs them.
const MANIFEST_ANNOTATIONS: &[&str] = &[
    "kubectl.kubernetes.io/last-applied-configuration",
    "meta.helm.sh/release-name",
];

/// Whether the caller is the controller that created the object together with its labels.
/// `manager` is the field manager of the request, which an admission review does not show.
pub(super) fn is_callers_copy(
    scope: &Scope,
    op: &Operation<'_>,
    manager: Option<&str>,
    object: &Value,
) -> bool {
    op.is_by_program()
        && copier(scope, op.resource, object)
            .is_some_and(|it| manager == Some(it) || is_named_after(&op.user.name, it))
}

/// Whether an account's name, without its namespace, has the first word of a field manager, as
/// `velero` has that of `velero-server`. The controller manager has an account for each controller.
fn is_named_after(user: &str, manager: &str) -> bool {
    let word = manager.split('-').next();
    let account = user.rsplit(':').next();
    account.is_some_and(|name| name.split('-').any(|it| Some(it) == word))
        || (manager == "kube-controller-manager"
            && user.starts_with("system:serviceaccount:kube-system:"))
}

/// The field manager that alone wrote the object's protecting labels, if it looks like a controller.
pub(super) fn copier<'a>(
    scope: &Scope,
    resource: Resource<'_>,
    object: &'a Value,
) -> Option<&'a str> {
    // Whoever has labelled and restarted a workload looks like its creator.
    if holds_data(resource) || is_workload(resource) || scope.lists_resources {
        return None;
    }
    let keys = scope.protecting_keys(object);
    let has = |entry: &Value, key: &str| {
        let labels = entry.pointer("/fieldsV1/f:metadata/f:labels");
        labels.is_some_and(|it| it.get(format!("f:{key}")).is_some())
    };
    let entries = items(object, "/metadata/managedFields").iter();
    let mut writers = entries.filter(|entry| keys.iter().any(|key| has(entry, key)));
    // If a second manager has written a protecting label too, the label is more than a copy.
    let (Some(entry), None) = (writers.next(), writers.next()) else {
        return None;
    };
    let manager = text(entry, "/manager");
    let fields = entry.get("fieldsV1")?.as_object()?;
    let has_owner = fields.get("f:metadata")?.get("f:ownerReferences").is_some();
    // Whoever only labels an object has not created it.
    let has_contents = fields
        .keys()
        .any(|it| it != "f:metadata" && it != "f:status");
    let is_applied = text(entry, "/operation") == "Apply"
        || MANIFEST_ANNOTATIONS
            .iter()
            .any(|it| annotation(object, it).is_some());
    let name = manager.to_ascii_lowercase();
    let is_copy = keys.iter().all(|key| has(entry, key))
        && (has_owner || (has_contents && !is_applied))
        && !TOOLS.iter().any(|it| name.starts_with(it));
    is_copy.then_some(manager)
}
