//! The JSON forms of lists, objects and events.
//!
//! Items of built-in lists have no `kind` and `apiVersion`, while whole objects begin with both.
//! Custom resources always have them, and all their keys are sorted.

use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use sluice_objects::raw;

use super::{Codec, Form, INITIAL_EVENTS_END, ListMeta, Malformed};

/// An event's object in the form of a list item.
pub(super) fn item_of(codec: &Codec, object: &[u8]) -> Result<Vec<u8>, Malformed> {
    let members = object.strip_prefix(codec.type_prefix.as_slice());
    let members = members.ok_or_else(|| Malformed::new("an event has an unexpected kind"))?;
    Ok([b"{", members].concat())
}

/// It replaces an item's opening brace.
pub(super) fn type_prefix(api_version: &str, kind: &str, is_custom: bool) -> Vec<u8> {
    if is_custom {
        return b"{".to_vec();
    }
    let api_version = Value::from(api_version);
    let kind = Value::from(kind);
    format!(r#"{{"kind":{kind},"apiVersion":{api_version},"#).into_bytes()
}

/// An item without its other members.
pub(super) fn only_metadata(item: &[u8]) -> Vec<u8> {
    #[derive(Deserialize)]
    struct Partial<'a> {
        #[serde(borrow)]
        metadata: &'a RawValue,
    }
    const START: &[u8] = br#"{"metadata":"#;
    // It comes first in nearly every kind, and then the rest need not be read.
    let first = item.strip_prefix(START).and_then(|rest| {
        <&RawValue>::deserialize(&mut serde_json::Deserializer::from_slice(rest)).ok()
    });
    let metadata = first.or_else(|| Some(raw::typed::<Partial<'_>>(item).ok()?.metadata));
    // The item was decoded with its metadata, so that exists.
    [START, metadata.map_or("{}", RawValue::get).as_bytes(), b"}"].concat()
}

pub(super) fn list_frame(codec: &Codec, meta: &ListMeta, is_empty: bool) -> (Vec<u8>, Vec<u8>) {
    let version = json!(codec.api_version);
    let kind = json!(codec.list_kind);
    let revision = format!(r#""resourceVersion":"{}""#, meta.revision);
    let token = format!(r#""continue":"{}""#, meta.continue_token);
    let remaining = meta
        .remaining
        .map(|count| format!(r#","remainingItemCount":{count}"#))
        .unwrap_or_default();
    let (head, tail) = if codec.is_custom {
        (
            format!(r#"{{"apiVersion":{version},"items":["#),
            format!(r#"],"kind":{kind},"metadata":{{{token}{remaining},{revision}}}}}"#),
        )
    } else {
        let metadata = match meta.continue_token.as_str() {
            "" => revision,
            _ => format!("{revision},{token}{remaining}"),
        };
        let (open, close) = match codec.form {
            Form::Metadata if is_empty => ("null", "}"),
            _ => ("[", "]}"),
        };
        (
            format!(
                r#"{{"kind":{kind},"apiVersion":{version},"metadata":{{{metadata}}},"items":{open}"#
            ),
            close.to_owned(),
        )
    };
    (head.into_bytes(), (tail + "\n").into_bytes())
}

pub(super) fn write_object(codec: &Codec, out: &mut Vec<u8>, item: &[u8]) {
    out.extend_from_slice(&codec.type_prefix);
    out.extend_from_slice(item.get(1..).unwrap_or_default());
}

pub(super) fn write_event(codec: &Codec, out: &mut Vec<u8>, event_type: &str, item: &[u8]) {
    out.extend_from_slice(br#"{"type":""#);
    out.extend_from_slice(event_type.as_bytes());
    out.extend_from_slice(br#"","object":"#);
    write_object(codec, out, item);
    out.extend_from_slice(b"}\n");
}

pub(super) fn with_revision(item: &[u8], revision_at: usize, revision: u64) -> Vec<u8> {
    let (before, rest) = item.split_at(revision_at);
    let digits = rest.iter().take_while(|it| it.is_ascii_digit()).count();
    let (_, after) = rest.split_at(digits);
    [before, revision.to_string().as_bytes(), after].concat()
}

pub(super) fn bookmark(codec: &Codec, revision: u64, ends_list: bool) -> Vec<u8> {
    let revision = revision.to_string();
    let metadata = if ends_list {
        json!({"resourceVersion": revision, "annotations": {INITIAL_EVENTS_END: "true"}})
    } else {
        json!({"resourceVersion": revision})
    };
    let item = if codec.is_custom {
        json!({"apiVersion": codec.api_version, "kind": codec.kind, "metadata": metadata})
    } else {
        json!({"metadata": metadata})
    };
    item.to_string().into_bytes()
}

pub(super) fn expired_status(message: &str) -> Vec<u8> {
    let status = json!({"metadata": {}, "status": "Failure", "message": message, "reason": "Expired", "code": 410});
    status.to_string().into_bytes()
}
