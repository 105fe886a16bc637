//! How objects are written into the store, and how they leave it without being parsed.
//!
//! A stored object is JSON that begins `{"kind":K,"apiVersion":V,"metadata":{`, without
//! `resourceVersion`: that is the store's own mod revision, spliced in right behind that opening on
//! the way out. Neither kind nor version can hold a quote, so the first `,"metadata":{` is the one.
//! In the place of the opening goes that of the version asked for, so that versions without a
//! conversion between them are served from the same bytes.
//!
//! It does not know whether an object is right, only where its parts are.

use bytes::Bytes;
use serde_json::{Map, Value};

use super::resource::ResourceKind;

/// An object as parsed JSON.
pub type Object = Map<String, Value>;

/// `metadata` fields in the order of the API's own types; others follow them.
const METADATA_ORDER: [&str; 12] = [
    "name",
    "generateName",
    "namespace",
    "uid",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "labels",
    "annotations",
    "ownerReferences",
    "finalizers",
];
/// Never stored: the first is the store's, the others are of no use here.
const METADATA_DROPPED: [&str; 3] = ["resourceVersion", "managedFields", "selfLink"];
/// Levels of lists and maps in an object. The parser reads 127 and no more: a deeper object could
/// be stored and then neither be changed nor deleted.
pub const DEPTH_MAX: usize = 120;
/// What ends a stored object's opening.
const METADATA_OPENS: &[u8] = b",\"metadata\":{";
/// An opening is two short words; a value that has none by here was not written by this API.
const OPENING_MAX: usize = 1024;

/// How many levels of lists and maps a value has; plain values have none.
#[must_use]
pub fn depth(value: &Value) -> usize {
    let inside: usize = match value {
        Value::Array(list) => list.iter().map(depth).max().unwrap_or(0),
        Value::Object(map) => map.values().map(depth).max().unwrap_or(0),
        _ => return 0,
    };
    inside + 1
}

/// The levels of a whole object.
#[must_use]
pub fn depth_of(object: &Map<String, Value>) -> usize {
    object.values().map(depth).max().unwrap_or(0) + 1
}

/// The start of an object's JSON, up to the opening brace of `metadata`.
#[doc(hidden)]
#[must_use]
pub fn opening(kind: &ResourceKind) -> Vec<u8> {
    let name = &kind.kind;
    let version = kind.api_version();
    format!("{{\"kind\":\"{name}\",\"apiVersion\":\"{version}\",\"metadata\":{{").into_bytes()
}

/// Writes an object as it is stored.
#[must_use]
pub fn encode(kind: &ResourceKind, object: &Map<String, Value>) -> Bytes {
    let mut out = opening(kind);
    let empty = Map::new();
    let metadata = object.get("metadata").and_then(Value::as_object);
    let metadata = metadata.unwrap_or(&empty);
    let mut first = true;
    for name in METADATA_ORDER {
        if let Some(value) = metadata.get(name) {
            put_field(&mut out, &mut first, name, value);
        }
    }
    for (name, value) in metadata {
        let name = name.as_str();
        if !METADATA_ORDER.contains(&name) && !METADATA_DROPPED.contains(&name) {
            put_field(&mut out, &mut first, name, value);
        }
    }
    out.push(b'}');
    first = false;
    for (name, value) in body_order(object) {
        put_field(&mut out, &mut first, name, value);
    }
    out.push(b'}');
    Bytes::from(out)
}

/// Top-level fields but the opening's, `spec` first and `status` last as people expect them.
fn body_order(object: &Map<String, Value>) -> impl Iterator<Item = (&String, &Value)> {
    let rank = |name: &str| match name {
        "spec" => 0,
        "status" => 2,
        _ => 1,
    };
    let mut fields: Vec<_> = object
        .iter()
        .filter(|(name, _)| !matches!(name.as_str(), "kind" | "apiVersion" | "metadata"))
        .collect();
    fields.sort_by_key(|(name, _)| rank(name));
    fields.into_iter()
}

fn put_field(out: &mut Vec<u8>, first: &mut bool, name: &str, value: &Value) {
    if !std::mem::take(first) {
        out.push(b',');
    }
    out.extend_from_slice(Value::from(name).to_string().as_bytes());
    out.push(b':');
    out.extend_from_slice(value.to_string().as_bytes());
}

/// Where `metadata`'s first field begins in a stored object; `None` if it was not written by
/// [`encode`].
#[must_use]
pub fn metadata_at(stored: &[u8]) -> Option<usize> {
    let head = stored.get(..stored.len().min(OPENING_MAX))?;
    if !head.starts_with(b"{\"kind\":\"") {
        return None;
    }
    let opens = METADATA_OPENS.len();
    let at = head.windows(opens).position(|w| w == METADATA_OPENS)?;
    Some(at + opens)
}

/// Appends a decimal number.
pub fn put_number(out: &mut Vec<u8>, number: u64) {
    let mut digits = [b'0'; 20];
    let mut at = digits.len();
    let mut rest = number;
    for (index, digit) in digits.iter_mut().enumerate().rev() {
        *digit = b'0' + u8::try_from(rest % 10).unwrap_or(0);
        rest /= 10;
        at = index;
        if rest == 0 {
            break;
        }
    }
    out.extend_from_slice(digits.get(at..).unwrap_or_default());
}
