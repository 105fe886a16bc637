//! Reads request bodies, as far as an apiserver certainly reads the same.

use serde_json::Value;
use sluice_core::json::{self, Budget};
use sluice_objects::protobuf::{self, TypeMeta};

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
