//! The protobuf forms of lists, objects and events.
//!
//! A whole object is `k8s\0` and a `runtime.Unknown` around the message; a list item is the bare
//! message. In every kind, `metadata` is field 1. Only the fields that the cache reads are declared.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf as _, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint,
    encoded_len_varint, skip_field,
};

use super::{Codec, Event, Field, INITIAL_EVENTS_END, List, ListMeta, Malformed};
use crate::object::{Attributes, Object, parse_revision};

const MAGIC: &[u8] = b"k8s\0";

/// The empty `contentEncoding` and `contentType`, which apiservers always write.
const ENVELOPE_END: &[u8] = b"\x1a\x00\x22\x00";

const METADATA: u32 = 1;
const RESOURCE_VERSION: u32 = 6;

#[derive(Message)]
struct Envelope {
    #[prost(message, optional, tag = 1)]
    type_meta: Option<TypeMeta>,
    #[prost(bytes = "bytes", tag = 2)]
    raw: Bytes,
}

#[derive(Message)]
struct TypeMeta {
    #[prost(string, tag = 1)]
    api_version: String,
    #[prost(string, tag = 2)]
    kind: String,
}

#[derive(Message)]
struct Page {
    #[prost(message, optional, tag = 1)]
    metadata: Option<PageMeta>,
    #[prost(bytes = "bytes", repeated, tag = 2)]
    items: Vec<Bytes>,
}

/// Optional strings, because apiservers write them even when they are empty.
#[derive(Message)]
struct PageMeta {
    #[prost(string, optional, tag = 1)]
    self_link: Option<String>,
    #[prost(string, tag = 2)]
    resource_version: String,
    #[prost(string, optional, tag = 3)]
    continue_token: Option<String>,
    #[prost(uint64, optional, tag = 4)]
    remaining: Option<u64>,
}

#[derive(Message)]
struct Item {
    #[prost(message, optional, tag = 1)]
    metadata: Option<Metadata>,
}

#[derive(Message)]
struct Metadata {
    #[prost(string, tag = 1)]
    name: String,
    #[prost(string, tag = 3)]
    namespace: String,
    #[prost(string, tag = 6)]
    resource_version: String,
    #[prost(btree_map = "string, string", tag = 11)]
    labels: BTreeMap<String, String>,
}

#[derive(Message)]
struct BookmarkMetadata {
    #[prost(string, tag = 6)]
    resource_version: String,
    #[prost(btree_map = "string, string", tag = 12)]
    annotations: BTreeMap<String, String>,
}

#[derive(Message)]
struct WatchEvent {
    #[prost(string, tag = 1)]
    event_type: String,
    #[prost(message, optional, tag = 2)]
    object: Option<RawExtension>,
}

#[derive(Message)]
struct RawExtension {
    #[prost(bytes = "bytes", tag = 1)]
    raw: Bytes,
}

#[derive(Message)]
struct Status {
    #[prost(string, tag = 3)]
    message: String,
    #[prost(int32, tag = 6)]
    code: i32,
}

fn open(mut body: Bytes) -> Result<Envelope, Malformed> {
    if !body.starts_with(MAGIC) {
        return Err(Malformed::new("the response is not Kubernetes protobuf"));
    }
    body.advance(MAGIC.len());
    Envelope::decode(body).map_err(Malformed::new)
}

pub(super) fn decode_list(body: Bytes) -> Result<List, Malformed> {
    let envelope = open(body)?;
    let page = Page::decode(envelope.raw).map_err(Malformed::new)?;
    let metadata = page.metadata.unwrap_or_default();
    Ok(List {
        kind: envelope.type_meta.unwrap_or_default().kind,
        is_custom: false,
        revision: parse_revision(&metadata.resource_version)?,
        continue_token: metadata.continue_token.unwrap_or_default(),
        items: page.items,
    })
}

fn metadata(item: &[u8]) -> Result<Metadata, Malformed> {
    let item = Item::decode(item).map_err(Malformed::new)?;
    Ok(item.metadata.unwrap_or_default())
}

pub(super) fn decode_item(codec: &Codec, bytes: &[u8]) -> Result<Arc<Object>, Malformed> {
    let meta = metadata(bytes)?;
    let value = |field: &Field| {
        let mut value = bytes;
        for &number in field.numbers {
            value = find(value, number)?.value;
        }
        Some(if field.is_boolean {
            (value != [0]).to_string()
        } else {
            String::from_utf8_lossy(value).into_owned()
        })
    };
    let fields = codec.fields.iter();
    let found = Attributes {
        namespace: &meta.namespace,
        name: &meta.name,
        resource_version: &meta.resource_version,
        revision_at: 0,
        labels: meta.labels.iter().map(|(k, v)| (k.as_str(), v.as_str())),
        fields: fields
            .map(|it| value(it).unwrap_or_else(|| it.zero()))
            .collect(),
    };
    Object::new(bytes, found)
}

struct Found<'a> {
    /// The whole field within its message.
    span: Range<usize>,
    /// Without key and length.
    value: &'a [u8],
}

fn find(message: &[u8], wanted: u32) -> Option<Found<'_>> {
    let mut rest = message;
    while !rest.is_empty() {
        let start = message.len() - rest.len();
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let after_key = rest;
        skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
        if number == wanted {
            let mut value = after_key.get(..after_key.len() - rest.len())?;
            if wire_type == WireType::LengthDelimited {
                decode_varint(&mut value).ok()?;
            }
            let span = start..message.len() - rest.len();
            return Some(Found { span, value });
        }
    }
    None
}

pub(super) fn decode_event(
    codec: &Codec,
    buffer: &mut BytesMut,
) -> Result<Option<Event>, Malformed> {
    let Some((length, rest)) = buffer.split_first_chunk() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes(*length) as usize;
    if rest.len() < length {
        return Ok(None);
    }
    buffer.advance(4);
    let event = WatchEvent::decode(buffer.split_to(length).freeze()).map_err(Malformed::new)?;
    let item = open(event.object.unwrap_or_default().raw)?.raw;
    Ok(Some(match event.event_type.as_str() {
        "ADDED" | "MODIFIED" => Event::Put(decode_item(codec, &item)?),
        "DELETED" => Event::Deleted(decode_item(codec, &item)?),
        "BOOKMARK" => Event::Bookmark(parse_revision(&metadata(&item)?.resource_version)?),
        "ERROR" => {
            let status = Status::decode(item).map_err(Malformed::new)?;
            Event::Error(status.code, status.message)
        }
        _ => return Err(Malformed::new("an event has an unknown type")),
    }))
}

/// The length of a field with a one-byte key and `length` bytes of content.
pub(super) fn field_len(length: usize) -> usize {
    1 + encoded_len_varint(length as u64) + length
}

fn write_header(out: &mut Vec<u8>, number: u32, length: usize) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(length as u64, out);
}

fn write_field(out: &mut Vec<u8>, number: u32, value: &[u8]) {
    write_header(out, number, value.len());
    out.extend_from_slice(value);
}

pub(super) fn write_item_header(out: &mut Vec<u8>, length: usize) {
    write_header(out, 2, length);
}

pub(super) fn type_prefix(api_version: &str, kind: &str) -> Vec<u8> {
    let type_meta = TypeMeta {
        api_version: api_version.to_owned(),
        kind: kind.to_owned(),
    };
    let mut out = MAGIC.to_vec();
    write_field(&mut out, 1, &type_meta.encode_to_vec());
    out
}

pub(super) fn list_frame(codec: &Codec, meta: &ListMeta, item_bytes: usize) -> (Vec<u8>, Vec<u8>) {
    let metadata = PageMeta {
        self_link: Some(String::new()),
        resource_version: meta.revision.to_string(),
        continue_token: Some(meta.continue_token.clone()),
        remaining: meta.remaining,
    };
    let metadata = metadata.encode_to_vec();
    let mut head = type_prefix(&codec.api_version, &codec.list_kind);
    write_header(&mut head, 2, field_len(metadata.len()) + item_bytes);
    write_field(&mut head, METADATA, &metadata);
    (head, ENVELOPE_END.to_vec())
}

pub(super) fn write_object(codec: &Codec, out: &mut Vec<u8>, item: &[u8]) {
    out.extend_from_slice(&codec.type_prefix);
    write_field(out, 2, item);
    out.extend_from_slice(ENVELOPE_END);
}

pub(super) fn write_event(codec: &Codec, out: &mut Vec<u8>, event_type: &str, item: &[u8]) {
    let object_len = codec.type_prefix.len() + field_len(item.len()) + ENVELOPE_END.len();
    let event_len = field_len(event_type.len()) + field_len(field_len(object_len));
    let event_len = u32::try_from(event_len).expect("an apiserver stores no object of 4 GiB");
    out.extend_from_slice(&event_len.to_be_bytes());
    write_field(out, 1, event_type.as_bytes());
    write_header(out, 2, field_len(object_len));
    write_header(out, 1, object_len);
    write_object(codec, out, item);
}

pub(super) fn with_revision(object: &Object, revision: u64) -> Vec<u8> {
    let replace = |message: &[u8], number: u32, value: &[u8]| {
        let span = find(message, number)?.span;
        let mut out = message.get(..span.start)?.to_vec();
        write_field(&mut out, number, value);
        out.extend_from_slice(message.get(span.end..)?);
        Some(out)
    };
    let spliced = || {
        let metadata = find(&object.bytes, METADATA)?.value;
        let metadata = replace(metadata, RESOURCE_VERSION, revision.to_string().as_bytes())?;
        replace(&object.bytes, METADATA, &metadata)
    };
    // The object was decoded with a resource version, so both fields exist.
    spliced().unwrap_or_else(|| object.bytes.to_vec())
}

pub(super) fn bookmark(revision: u64, ends_list: bool) -> Vec<u8> {
    let annotation = ends_list.then(|| (INITIAL_EVENTS_END.to_owned(), "true".to_owned()));
    let metadata = BookmarkMetadata {
        resource_version: revision.to_string(),
        annotations: annotation.into_iter().collect(),
    };
    let mut item = Vec::new();
    write_field(&mut item, METADATA, &metadata.encode_to_vec());
    item
}
