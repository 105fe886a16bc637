//! Converts stored objects for responses, inserting the store revision as `resourceVersion`.

use serde_json::{Map, Value};
use sluice_metastore::Revision;
pub use sluice_objects::object::*;

use super::resource::ResourceKind;

pub use crate::compat::Opening;

/// Room for `"resourceVersion":"N",` with the longest revision.
const VERSION_FIELD_BYTES_MAX: usize = 48;

/// The start of an object's JSON in a response, up to the opening brace of `metadata`.
#[derive(Clone, Debug)]
pub struct JsonPrefix(Vec<u8>);

impl JsonPrefix {
    /// For a standalone object, which has `kind` and `apiVersion`.
    #[must_use]
    pub fn standalone(kind: &ResourceKind) -> Self {
        JsonPrefix(opening(kind))
    }

    /// For a list item. Items of built-in kinds have no `kind` or `apiVersion`.
    #[must_use]
    pub fn item(kind: &ResourceKind) -> Self {
        if kind.is_custom {
            JsonPrefix::standalone(kind)
        } else {
            JsonPrefix(b"{\"metadata\":{".to_vec())
        }
    }

    /// An upper bound for the bytes that [`JsonPrefix::splice`] appends.
    pub(crate) fn spliced_len_max(&self, stored: &[u8]) -> usize {
        self.0.len() + VERSION_FIELD_BYTES_MAX + stored.len()
    }

    /// Appends a stored object with its resource version, without parsing it. Returns `false` and
    /// appends nothing if the value is not in the format that [`encode`] writes.
    pub fn splice(&self, out: &mut Vec<u8>, stored: &[u8], revision: Revision) -> bool {
        let Some(rest) = metadata_at(stored).and_then(|at| stored.get(at..)) else {
            return false;
        };
        out.reserve(self.0.len() + VERSION_FIELD_BYTES_MAX + rest.len());
        out.extend_from_slice(&self.0);
        // The result of a dry-run create has no resource version.
        if revision != Revision::ZERO {
            out.extend_from_slice(b"\"resourceVersion\":\"");
            put_number(out, revision.get());
            out.push(b'"');
            if !rest.starts_with(b"}") {
                out.push(b',');
            }
        }
        out.extend_from_slice(rest);
        true
    }
}

/// Parses a stored object, and sets its `resourceVersion` and the requested `apiVersion`.
#[must_use]
pub fn decode(
    kind: &ResourceKind,
    stored: &[u8],
    revision: Revision,
) -> Option<Map<String, Value>> {
    let mut object: Map<String, Value> = serde_json::from_slice(stored).ok()?;
    object.insert("apiVersion".into(), kind.api_version().into());
    let metadata = object.get_mut("metadata")?.as_object_mut()?;
    metadata.insert("resourceVersion".into(), revision.to_string().into());
    Some(object)
}

#[cfg(test)]
mod tests {
    use super::super::resource::Registry;
    use super::*;
    use serde_json::json;

    fn sample() -> (std::sync::Arc<ResourceKind>, Map<String, Value>) {
        let kind = Registry::new()
            .resolve("apps", "v1", "deployments")
            .unwrap();
        // This annotation looks like the marker that `splice` searches for, and must not match.
        let object = json!({
            "apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {
                "annotations": {"a": ",\"metadata\":{\"resourceVersion\":\"7\""},
                "name": "web", "namespace": "d", "resourceVersion": "1", "managedFields": [],
            },
            "spec": {"template": {"metadata": {}}},
        });
        (kind, object.as_object().unwrap().clone())
    }

    #[test]
    fn splice_round_trips_a_stored_object() {
        let (kind, mut object) = sample();
        let stored = encode(&kind, &object);
        assert!(!String::from_utf8_lossy(&stored).contains("managedFields"));
        let mut out = Vec::new();
        assert!(JsonPrefix::standalone(&kind).splice(&mut out, &stored, Revision::new(1234)));
        let back: Map<String, Value> = serde_json::from_slice(&out).unwrap();
        let metadata = object["metadata"].as_object_mut().unwrap();
        metadata.remove("managedFields");
        metadata.insert("resourceVersion".into(), "1234".into());
        assert_eq!(back, object);
        assert_eq!(decode(&kind, &stored, Revision::new(1234)), Some(object));
    }

    #[test]
    fn list_items_of_built_in_kinds_carry_no_type() {
        let (kind, object) = sample();
        let stored = encode(&kind, &object);
        let mut out = Vec::new();
        assert!(JsonPrefix::item(&kind).splice(&mut out, &stored, Revision::new(5)));
        assert!(out.starts_with(b"{\"metadata\":{\"resourceVersion\":\"5\",\"name\":\"web\","));
    }

    #[test]
    fn foreign_value_is_refused() {
        let (kind, _) = sample();
        let mut out = Vec::new();
        for foreign in [b"".as_ref(), b"k8s\0x", b"{}", b"{\"kind\":\"X\"}"] {
            assert!(!JsonPrefix::standalone(&kind).splice(&mut out, foreign, Revision::new(5)));
        }
        assert!(out.is_empty());
    }

    #[test]
    fn numbers_are_decimal() {
        for n in [0, 9, 10, u64::MAX] {
            let mut out = Vec::new();
            put_number(&mut out, n);
            assert_eq!(out, n.to_string().into_bytes());
        }
    }
}
