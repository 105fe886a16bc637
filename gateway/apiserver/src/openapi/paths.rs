//! OpenAPI paths, with the operations and parameters that clients look for.

use serde_json::{Map, Value, json};

use super::schemas::{group_version_kind, list_name_of, name_of, reference};
use crate::resource::ResourceKind;

/// The advertised patch types. The parent module explains why strategic merge patch is missing.
const PATCHES: [&str; 3] = [
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/apply-patch+yaml",
];

fn query(name: &str, kind: &str) -> Value {
    json!({"name": name, "in": "query", "schema": {"type": kind, "uniqueItems": true}})
}

fn in_path(name: &str) -> Value {
    json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}})
}

/// Adds every path of a kind; `root` is `api/v1` or `apis/<group>/<version>`.
pub(super) fn add(kind: &ResourceKind, root: &str, into: &mut Map<String, Value>) {
    let plural = &kind.plural;
    let (collection_path, mut path_parameters) = if kind.is_namespaced() {
        let all = item(&[], vec![("get", list(kind))]);
        into.insert(format!("/{root}/{plural}"), all);
        (
            format!("/{root}/namespaces/{{namespace}}/{plural}"),
            vec!["namespace"],
        )
    } else {
        (format!("/{root}/{plural}"), Vec::new())
    };
    let collection = vec![
        ("get", list(kind)),
        ("post", write(kind, "post")),
        ("delete", plain(kind, "deletecollection")),
    ];
    into.insert(collection_path.clone(), item(&path_parameters, collection));
    path_parameters.push("name");
    let object_path = format!("{collection_path}/{{name}}");
    let mut operations = vec![
        ("get", plain(kind, "get")),
        ("put", write(kind, "put")),
        ("patch", patch(kind)),
    ];
    if kind.has_status {
        let status = item(&path_parameters, operations.clone());
        into.insert(format!("{object_path}/status"), status);
    }
    operations.push(("delete", plain(kind, "delete")));
    into.insert(object_path, item(&path_parameters, operations));
}

fn item(parameters: &[&str], mut operations: Vec<(&str, Value)>) -> Value {
    let parameters = parameters.iter().map(|name| in_path(name));
    operations.push(("parameters", parameters.collect()));
    Value::from_iter(operations)
}

fn operation(
    kind: &ResourceKind,
    action: &str,
    response_schema: &str,
    parameters: Vec<Value>,
) -> Value {
    json!({
        "x-kubernetes-action": action,
        "x-kubernetes-group-version-kind": group_version_kind(kind),
        "parameters": parameters,
        "responses": {"200": {
            "description": "OK",
            "content": {"application/json": {"schema": reference(response_schema)}},
        }},
    })
}

fn plain(kind: &ResourceKind, action: &str) -> Value {
    operation(kind, action, &name_of(kind), Vec::new())
}

fn list(kind: &ResourceKind) -> Value {
    let parameters = vec![
        query("labelSelector", "string"),
        query("fieldSelector", "string"),
        query("limit", "integer"),
        query("continue", "string"),
        query("resourceVersion", "string"),
        query("resourceVersionMatch", "string"),
        query("watch", "boolean"),
        query("allowWatchBookmarks", "boolean"),
        query("sendInitialEvents", "boolean"),
        query("timeoutSeconds", "integer"),
    ];
    operation(kind, "list", &list_name_of(kind), parameters)
}

fn with_body(kind: &ResourceKind, action: &str, content: Value) -> Value {
    let parameters =
        ["dryRun", "fieldManager", "fieldValidation"].map(|name| query(name, "string"));
    let mut operation = operation(kind, action, &name_of(kind), parameters.into());
    if let Some(operation) = operation.as_object_mut() {
        let body = json!({"content": content, "required": true});
        operation.insert("requestBody".to_owned(), body);
    }
    operation
}

fn write(kind: &ResourceKind, action: &str) -> Value {
    let content = json!({"application/json": {"schema": reference(&name_of(kind))}});
    with_body(kind, action, content)
}

fn patch(kind: &ResourceKind) -> Value {
    let content = PATCHES.map(|media| (media, json!({"schema": {"type": "object"}})));
    with_body(kind, "patch", Value::from_iter(content))
}
