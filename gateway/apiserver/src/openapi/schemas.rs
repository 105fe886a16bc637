//! OpenAPI schemas for the shared metadata types, and for each kind and its list.

use serde_json::{Map, Value, json};

use crate::crd::Definitions;
use crate::resource::ResourceKind;

const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
const LIST_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";
const OWNER: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.OwnerReference";

/// A reference to another schema of the document.
pub(super) fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

/// The value of the `x-kubernetes-group-version-kind` extension.
pub(super) fn group_version_kind(kind: &ResourceKind) -> Value {
    json!({"group": kind.group, "version": kind.version, "kind": kind.kind})
}

/// A schema's name in reverse domain notation, such as `io.k8s.api.apps.v1.Deployment`.
pub(super) fn name_of(kind: &ResourceKind) -> String {
    let ResourceKind {
        group,
        version,
        kind: name,
        ..
    } = kind;
    if kind.is_custom {
        let reversed: Vec<&str> = group.rsplit('.').collect();
        return format!("{}.{version}.{name}", reversed.join("."));
    }
    let short = match group.split('.').next() {
        None | Some("") => "core",
        Some(first) => first,
    };
    format!("io.k8s.api.{short}.{version}.{name}")
}

pub(super) fn list_name_of(kind: &ResourceKind) -> String {
    let name = name_of(kind);
    let package = name.strip_suffix(kind.kind.as_str()).unwrap_or_default();
    format!("{package}{}", kind.list_kind)
}

fn text(description: &str) -> Value {
    json!({"type": "string", "description": description})
}

fn texts(description: &str) -> Value {
    json!({"type": "object", "description": description, "additionalProperties": {"type": "string"}})
}

fn time(description: &str) -> Value {
    json!({"type": "string", "format": "date-time", "description": description})
}

/// The schemas that every document includes.
pub(super) fn shared() -> Map<String, Value> {
    let metadata = json!({
        "type": "object",
        "description": "Metadata of a stored object.",
        "properties": {
            "name": text("Unique among objects of the kind in the namespace; never changes."),
            "generateName": text("Prefix from which the server generates a name when none is given."),
            "namespace": text("Namespace in which the name is unique; empty for cluster-scoped kinds."),
            "uid": text("Unique over all time; set by the server."),
            "resourceVersion": text("The object's version; opaque. An update that carries it fails if it is not the newest."),
            "generation": {"type": "integer", "format": "int64", "description": "Counts changes to the desired state; set by the server."},
            "creationTimestamp": time("When the object was created; set by the server."),
            "deletionTimestamp": time("When deletion was requested; set by the server."),
            "deletionGracePeriodSeconds": {"type": "integer", "format": "int64", "description": "Seconds allowed for graceful termination."},
            "labels": texts("Key-value pairs for selecting objects."),
            "annotations": texts("Key-value pairs for tools; not used by selectors."),
            "finalizers": {"type": "array", "items": {"type": "string"}, "description": "Must be empty before the object is deleted."},
            "ownerReferences": {"type": "array", "items": reference(OWNER), "description": "Objects it depends on."},
        },
    });
    let list = json!({
        "type": "object",
        "description": "Metadata of a list.",
        "properties": {
            "resourceVersion": text("The version the list was read at; a watch may begin there."),
            "continue": text("Token for the next page; empty on the last."),
            "remainingItemCount": {"type": "integer", "format": "int64", "description": "Objects on later pages."},
        },
    });
    let owner = json!({
        "type": "object",
        "description": "An object that another depends on.",
        "required": ["apiVersion", "kind", "name", "uid"],
        "properties": {
            "apiVersion": text("Its group and version."),
            "kind": text("Its kind."),
            "name": text("Its name."),
            "uid": text("Its uid."),
            "controller": {"type": "boolean", "description": "Whether it manages the dependent."},
            "blockOwnerDeletion": {"type": "boolean", "description": "Whether it waits for the dependent in a foreground deletion."},
        },
    });
    let all = [(OBJECT_META, metadata), (LIST_META, list), (OWNER, owner)];
    all.into_iter()
        .map(|(name, schema)| (name.to_owned(), schema))
        .collect()
}

pub(super) fn add(kind: &ResourceKind, definitions: &Definitions, into: &mut Map<String, Value>) {
    let given = definitions.schema(&kind.group, &kind.version, &kind.plural);
    let mut schema = given.unwrap_or_else(|| built_in(kind));
    if let Some(schema) = schema.as_object_mut() {
        schema.insert("type".to_owned(), json!("object"));
        let own = json!([group_version_kind(kind)]);
        schema.insert("x-kubernetes-group-version-kind".to_owned(), own);
        let fields = schema.entry("properties").or_insert_with(|| json!({}));
        if let Some(fields) = fields.as_object_mut() {
            fields.insert(
                "apiVersion".to_owned(),
                text("API group and version of the object."),
            );
            fields.insert("kind".to_owned(), text("Kind of the object."));
            fields.insert("metadata".to_owned(), reference(OBJECT_META));
        }
    }
    let list = json!({
        "type": "object",
        "description": format!("A list of {}.", kind.kind),
        "required": ["items"],
        "properties": {
            "apiVersion": text("API group and version of the list."),
            "kind": text("Kind of the object."),
            "metadata": reference(LIST_META),
            "items": {"type": "array", "items": reference(&name_of(kind))},
        },
        "x-kubernetes-group-version-kind": [
            {"group": kind.group, "version": kind.version, "kind": kind.list_kind},
        ],
    });
    into.insert(name_of(kind), schema);
    into.insert(list_name_of(kind), list);
}

/// A built-in kind's schema, which allows any field.
fn built_in(kind: &ResourceKind) -> Value {
    let open = |description: &str| {
        json!({
            "type": "object",
            "description": description,
            "x-kubernetes-preserve-unknown-fields": true,
        })
    };
    let mut fields = Map::new();
    if kind.has_status {
        fields.insert("spec".to_owned(), open("Desired state. Stored as given."));
        fields.insert(
            "status".to_owned(),
            open("Observed state. Written by controllers."),
        );
    }
    json!({
        "description": format!("{} objects are stored as given; fields are not checked.", kind.kind),
        "properties": fields,
        "x-kubernetes-preserve-unknown-fields": true,
    })
}
