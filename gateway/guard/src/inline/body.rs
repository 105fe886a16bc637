//! Reads request bodies, as far as an apiserver certainly reads the same.

use serde::Deserialize;
use serde_json::Value;
use sluice_core::json::{self, Budget};
use sluice_objects::protobuf::{self, TypeMeta, wire};
use sluice_objects::raw;

pub(super) const JSON: &str = "application/json";
pub(super) const APPLY: &str = "application/apply-patch+yaml";

/// Decoding can take 400 times the size of a body. Up to this size that is harmless, if the result
/// is dropped at once.
pub(super) const SMALL_BYTES_MAX: usize = 16 << 10;

/// For protobuf whose envelope names its own type.
pub(super) const ANY_TYPE: TypeMeta<'static> = TypeMeta {
    api_version: "",
    kind: "",
};

/// `None` for what parsers can disagree on: YAML that is not JSON, and duplicate fields.
pub(super) fn decode(
    media_type: &str,
    bytes: &[u8],
    expected: TypeMeta<'_>,
    budget: &Budget,
) -> Option<Value> {
    if media_type == protobuf::MEDIA_TYPE {
        let object = protobuf::decode_within(bytes, expected, budget);
        return object.ok().map(Value::from);
    }
    if media_type != APPLY && !media_type.ends_with("json") {
        return None;
    }
    let written = json::read_with_duplicates(bytes, budget).ok()?;
    written.duplicates.is_empty().then_some(written.value)
}

/// As [`decode`], without a share of the memory for decoding. `None` for a large body.
pub(super) fn decode_small(
    media_type: &str,
    bytes: &[u8],
    expected: TypeMeta<'_>,
) -> Option<Value> {
    let budget = (bytes.len() <= SMALL_BYTES_MAX).then(|| Budget::for_input(0))?;
    decode(media_type, bytes, expected, &budget)
}

/// Whether an object has this `resourceVersion` and no other. It builds no tree, so it is cheap
/// enough for a caller who is not authorized yet.
pub(super) fn names_version(media_type: &str, bytes: &[u8], version: &str) -> bool {
    #[derive(Deserialize)]
    struct Object<'a> {
        #[serde(borrow)]
        metadata: Metadata<'a>,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Metadata<'a> {
        resource_version: &'a str,
    }
    /// The field numbers of `metadata.resourceVersion`.
    const PATH: &[u64] = &[1, 6];

    match media_type {
        // serde rejects a duplicate of either field.
        JSON => raw::typed::<Object<'_>>(bytes)
            .is_ok_and(|object| object.metadata.resource_version == version),
        protobuf::MEDIA_TYPE => wire::open(bytes).is_ok_and(|(_, object)| {
            let has_one = wire::any(object, PATH, &|_| Ok(true));
            let has_other = wire::any(object, PATH, &|found| Ok(found != version.as_bytes()));
            matches!((has_one, has_other), (Ok(true), Ok(false)))
        }),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_in_json_counts_only_if_it_is_the_only_one() {
        let plain = br#"{"data": {"resourceVersion": "8"}, "metadata": {"resourceVersion": "7"}}"#;
        assert!(names_version(JSON, plain, "7"));
        assert!(!names_version(JSON, plain, "8"));
        assert!(!names_version("application/yaml", plain, "7"));
        for body in [
            r#"{"metadata": {}}"#,
            r#"{"metadata": {"ResourceVersion": "7"}}"#,
            r#"{"metadata": {"resourceVersion": "7", "resourceVersion": ""}}"#,
            r#"{"metadata": {"resourceVersion": "7", "resource\u0056ersion": ""}}"#,
            r#"{"metadata": {"resourceVersion": "7"}, "metadata": {"resourceVersion": ""}}"#,
        ] {
            assert!(!names_version(JSON, body.as_bytes(), "7"), "{body}");
        }
    }

    #[test]
    fn a_version_in_protobuf_counts_only_if_it_is_the_only_one() {
        let names = |envelope: &[u8]| {
            names_version(protobuf::MEDIA_TYPE, &[wire::MAGIC, envelope].concat(), "7")
        };
        assert!(names(b"\x12\x05\x0a\x03\x32\x017"));
        // None, another, and an empty one in the metadata, in further metadata and in a further object.
        for envelope in [
            &b"\x12\x02\x0a\0"[..],
            b"\x12\x05\x0a\x03\x32\x018",
            b"\x12\x07\x0a\x05\x32\x017\x32\0",
            b"\x12\x09\x0a\x03\x32\x017\x0a\x02\x32\0",
            b"\x12\x05\x0a\x03\x32\x017\x12\x04\x0a\x02\x32\0",
        ] {
            assert!(!names(envelope), "{envelope:?}");
        }
    }
}
