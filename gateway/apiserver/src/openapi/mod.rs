//! OpenAPI documents: a v3 index, a v3 document per group version, and a minimal v2 document.
//!
//! kubectl looks here for the `fieldValidation` parameter before it relies on server-side
//! validation, and `kubectl explain` reads the schemas. Custom kinds have their CRD's schema.
//! Built-in kinds describe only metadata and top-level fields, because they are stored without a
//! schema.
//!
//! Strategic merge patch is served for built-in kinds but not advertised. If it were, clients would
//! look for merge keys in these schemas, which have none, instead of using their compiled-in types.

pub(crate) mod protobuf;

mod paths;
mod schemas;

use std::collections::{BTreeMap, HashMap};

use serde_json::{Map, Value, json};

use super::crd::Definitions;
use super::discovery::path_of;
use super::documents::Document;
use super::resource::{ResourceKind, Table};
use super::version;

const TITLE: &str = "Kubernetes";
const KIND_EXTENSION: &str = "x-kubernetes-group-version-kind";

/// Adds the documents for `table`, keyed by path without the leading slash.
pub(crate) fn build(
    table: &Table,
    definitions: &Definitions,
    documents: &mut HashMap<String, Document>,
) {
    let mut by_version: BTreeMap<String, Vec<&ResourceKind>> = BTreeMap::new();
    for kind in table.kinds() {
        let root = path_of(&kind.group, &kind.version);
        by_version.entry(root).or_default().push(kind);
    }
    let mut index = Map::new();
    for (root, kinds) in by_version {
        let document = Document::of(&group_version(&root, &kinds, definitions));
        let url = format!("/openapi/v3/{root}?hash={}", document.hash);
        index.insert(root.clone(), json!({"serverRelativeURL": url}));
        documents.insert(format!("openapi/v3/{root}"), document);
    }
    documents.insert(
        "openapi/v3".to_owned(),
        Document::of(&json!({"paths": index})),
    );
    documents.insert("openapi/v2".to_owned(), Document::of(&v2_document(table)));
}

fn group_version(root: &str, kinds: &[&ResourceKind], definitions: &Definitions) -> Value {
    let mut all_paths = Map::new();
    let mut all_schemas = schemas::shared();
    for kind in kinds {
        paths::add(kind, root, &mut all_paths);
        schemas::add(kind, definitions, &mut all_schemas);
    }
    json!({
        "openapi": "3.0.0",
        "info": info(),
        "paths": all_paths,
        "components": {"schemas": all_schemas},
    })
}

fn info() -> Value {
    json!({"title": TITLE, "version": version::GIT_VERSION})
}

fn v2_kinds(table: &Table) -> impl Iterator<Item = &ResourceKind> {
    let kinds = table.kinds().iter().map(AsRef::as_ref);
    kinds.filter(|kind: &&ResourceKind| !kind.is_custom)
}

/// The v2 document. It only names the built-in kinds, for clients that check whether a kind exists.
fn v2_document(table: &Table) -> Value {
    let mut definitions = Map::new();
    for kind in v2_kinds(table) {
        let known = json!({
            "type": "object",
            KIND_EXTENSION: [schemas::group_version_kind(kind)],
        });
        definitions.insert(schemas::name_of(kind), known);
    }
    json!({"swagger": "2.0", "info": info(), "paths": {}, "definitions": definitions})
}
