//! The JSON forms of lists, objects and events.
//!
//! Items of built-in lists have no `kind` and `apiVersion`, while whole objects begin with both.
//! Custom resources always have them, and all their keys are sorted.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::{Codec, Event, Field, INITIAL_EVENTS_END, List, ListMeta, Malformed};
use crate::object::{Attributes, Object, parse_revision};

fn parse<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Malformed> {
    // Not serde's message, which can quote a Secret.
    serde_json::from_slice(bytes)
        .map_err(|error| Malformed::new(format!("unexpected JSON at column {}", error.column())))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct VersionMeta {
    resource_version: String,
    #[serde(default, rename = "continue")]
    continue_token: String,
}

pub(super) fn decode_list(body: &Bytes) -> Result<List, Malformed> {
    #[derive(Deserialize)]
    struct Page<'a> {
        kind: String,
        metadata: VersionMeta,
        #[serde(borrow)]
        items: Option<Vec<&'a RawValue>>,
    }
    let page: Page<'_> = parse(body)?;
    let items = page.items.iter().flatten();
    Ok(List {
        kind: page.kind,
        is_custom: body.starts_with(br#"{"apiVersion":"#),
        revision: parse_revision(&page.metadata.resource_version)?,
        continue_token: page.metadata.continue_token,
        items: items
            .map(|it| body.slice_ref(it.get().as_bytes()))
            .collect(),
    })
}

#[derive(Deserialize)]
struct Item<'a> {
    #[serde(borrow)]
    metadata: Metadata<'a>,
    #[serde(borrow)]
    spec: Option<&'a RawValue>,
    #[serde(borrow)]
    status: Option<&'a RawValue>,
    #[serde(borrow)]
    r#type: Option<&'a RawValue>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata<'a> {
    name: String,
    #[serde(default)]
    namespace: String,
    resource_version: &'a str,
    labels: Option<BTreeMap<String, String>>,
}

pub(super) fn decode_item(codec: &Codec, bytes: &[u8]) -> Result<Arc<Object>, Malformed> {
    let item: Item<'_> = parse(bytes)?;
    let meta = &item.metadata;
    let labels = meta.labels.iter().flatten();
    let found = Attributes {
        namespace: &meta.namespace,
        name: &meta.name,
        resource_version: meta.resource_version,
        // A borrowed string is a slice of the input.
        revision_at: meta.resource_version.as_ptr().addr() - bytes.as_ptr().addr(),
        labels: labels.map(|(key, value)| (key.as_str(), value.as_str())),
        fields: field_values(codec.fields, &item)?,
    };
    Object::new(bytes, found)
}

fn field_values<'a>(fields: &[Field], item: &Item<'a>) -> Result<Vec<String>, Malformed> {
    let members = |prefix: &str, raw: Option<&'a RawValue>| match raw {
        Some(raw) if fields.iter().any(|it| it.name.starts_with(prefix)) => {
            parse::<BTreeMap<&str, &RawValue>>(raw.get().as_bytes())
        }
        _ => Ok(BTreeMap::new()),
    };
    let (spec, status) = (
        members("spec.", item.spec)?,
        members("status.", item.status)?,
    );
    let value = |field: &Field| {
        let raw = match field.name.split_once('.') {
            Some(("spec", name)) => spec.get(name).copied(),
            Some((_, name)) => status.get(name).copied(),
            None => item.r#type,
        };
        match raw {
            None => Ok(field.zero()),
            Some(raw) if field.is_boolean => Ok(raw.get().to_owned()),
            Some(raw) => parse(raw.get().as_bytes()),
        }
    };
    fields.iter().map(value).collect()
}

pub(super) fn decode_event(
    codec: &Codec,
    buffer: &mut BytesMut,
) -> Result<Option<Event>, Malformed> {
    #[derive(Deserialize)]
    struct Line<'a> {
        r#type: &'a str,
        #[serde(borrow)]
        object: &'a RawValue,
    }
    #[derive(Deserialize)]
    struct Bookmark {
        metadata: VersionMeta,
    }
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Status {
        code: i32,
        message: String,
    }
    let Some(end) = memchr::memchr(b'\n', buffer) else {
        return Ok(None);
    };
    let line = buffer.split_to(end + 1);
    let line: Line<'_> = parse(&line)?;
    let object = line.object.get().as_bytes();
    let item = || {
        let members = object.strip_prefix(codec.type_prefix.as_slice());
        let members = members.ok_or_else(|| Malformed::new("an event has an unexpected kind"))?;
        decode_item(codec, &[b"{", members].concat())
    };
    Ok(Some(match line.r#type {
        "ADDED" | "MODIFIED" => Event::Put(item()?),
        "DELETED" => Event::Deleted(item()?),
        "BOOKMARK" => {
            let Bookmark { metadata } = parse(object)?;
            Event::Bookmark(parse_revision(&metadata.resource_version)?)
        }
        "ERROR" => {
            let Status { code, message } = parse(object)?;
            Event::Error(code, message)
        }
        _ => return Err(Malformed::new("an event has an unknown type")),
    }))
}

/// It replaces an item's opening brace.
pub(super) fn type_prefix(api_version: &str, kind: &str, is_custom: bool) -> Vec<u8> {
    if is_custom {
        return b"{".to_vec();
    }
    let (api_version, kind) = (Value::from(api_version), Value::from(kind));
    format!(r#"{{"kind":{kind},"apiVersion":{api_version},"#).into_bytes()
}

pub(super) fn list_frame(codec: &Codec, meta: &ListMeta) -> (Vec<u8>, Vec<u8>) {
    let (version, kind) = (json!(codec.api_version), json!(codec.list_kind));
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
        (
            format!(
                r#"{{"kind":{kind},"apiVersion":{version},"metadata":{{{metadata}}},"items":["#
            ),
            "]}".to_owned(),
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

pub(super) fn with_revision(object: &Object, revision: u64) -> Vec<u8> {
    let (before, rest) = object.bytes.split_at(object.revision_at);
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
