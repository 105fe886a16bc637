//! Aggregated discovery: an `APIGroupDiscoveryList` at `/api` for the core group, and at `/apis`
//! for all others.

use std::collections::HashMap;

use http::HeaderMap;
use http::header::ACCEPT;
use serde_json::{Map, Value, json};

use super::groups::{Group, Resource, groups};
use crate::documents::Document;
use crate::resource::Table;

/// The version of the discovery API. Both have the same fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Version {
    V2,
    V2beta1,
}

impl Version {
    /// The version that `Accept` requests, or `None` if it lists plain JSON first.
    pub(crate) fn from_accept(headers: &HeaderMap) -> Option<Version> {
        let lines = headers.get_all(ACCEPT).into_iter();
        let texts = lines.filter_map(|value| value.to_str().ok());
        for clause in texts.flat_map(|line| line.split(',')) {
            let mut parts = clause.split(';').map(str::trim);
            if parts.next() != Some("application/json") {
                continue;
            }
            let parts: Vec<&str> = parts.collect();
            let has = |wanted: &str| parts.contains(&wanted);
            if !parts.iter().any(|part| part.starts_with("as=")) {
                return None;
            }
            if has("as=APIGroupDiscoveryList") && has("g=apidiscovery.k8s.io") {
                if has("v=v2") {
                    return Some(Version::V2);
                } else if has("v=v2beta1") {
                    return Some(Version::V2beta1);
                }
            }
        }
        None
    }

    /// The response's `Content-Type`.
    pub(crate) fn media_type(self) -> &'static str {
        match self {
            Version::V2 => "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
            Version::V2beta1 => {
                "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList"
            }
        }
    }

    fn api_version(self) -> &'static str {
        match self {
            Version::V2 => "apidiscovery.k8s.io/v2",
            Version::V2beta1 => "apidiscovery.k8s.io/v2beta1",
        }
    }
}

/// Identifies an aggregated discovery document.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct AggregatedKey {
    /// `api` or `apis`.
    pub(crate) path: String,
    pub(crate) version: Version,
}

/// Builds both documents in both versions.
pub(crate) fn aggregated(table: &Table) -> HashMap<AggregatedKey, Document> {
    let groups = groups(table);
    let (core, named): (Vec<&Group>, Vec<&Group>) = groups.iter().partition(|g| g.name.is_empty());
    let mut documents = HashMap::new();
    for version in [Version::V2, Version::V2beta1] {
        for (path, groups) in [("api", &core), ("apis", &named)] {
            let items: Vec<Value> = groups.iter().map(|group| item(group)).collect();
            let list = json!({
                "kind": "APIGroupDiscoveryList",
                "apiVersion": version.api_version(),
                "metadata": {},
                "items": items,
            });
            let key = AggregatedKey {
                path: path.to_owned(),
                version,
            };
            documents.insert(key, Document::of(&list));
        }
    }
    documents
}

fn item(group: &Group) -> Value {
    let versions = group.versions.iter().map(|version| {
        let resource = |resource| resource_entry(resource, &group.name, &version.version);
        let resources: Vec<Value> = version.resources.iter().map(resource).collect();
        json!({"version": version.version, "resources": resources, "freshness": "Current"})
    });
    let metadata = if group.name.is_empty() {
        json!({})
    } else {
        json!({"name": group.name})
    };
    json!({"metadata": metadata, "versions": versions.collect::<Vec<_>>()})
}

fn resource_entry(resource: &Resource, group: &str, version: &str) -> Value {
    let kind = |group: &str, version: &str, kind: &str| json!({"group": group, "version": version, "kind": kind});
    let own = kind(group, version, &resource.kind);
    let scope = if resource.is_namespaced {
        "Namespaced"
    } else {
        "Cluster"
    };
    let mut entry = Map::new();
    entry.insert("resource".to_owned(), json!(resource.plural));
    entry.insert("responseKind".to_owned(), own.clone());
    entry.insert("scope".to_owned(), json!(scope));
    entry.insert("singularResource".to_owned(), json!(resource.singular));
    entry.insert("verbs".to_owned(), json!(resource.verbs));
    if !resource.short_names.is_empty() {
        entry.insert("shortNames".to_owned(), json!(resource.short_names));
    }
    if !resource.categories.is_empty() {
        entry.insert("categories".to_owned(), json!(resource.categories));
    }
    let parts = resource.subresources.iter().map(|part| {
        let response_kind = part
            .response_kind
            .map_or(own.clone(), |gvk| kind(gvk.group, gvk.version, gvk.kind));
        json!({"subresource": part.name, "responseKind": response_kind, "verbs": part.verbs})
    });
    if !resource.subresources.is_empty() {
        entry.insert("subresources".to_owned(), parts.collect());
    }
    Value::Object(entry)
}
