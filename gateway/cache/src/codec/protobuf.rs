//! The protobuf forms of lists, objects and events.
//!
//! A whole object is `k8s\0` and a `runtime.Unknown` around the message; a list item is the bare
//! message. In every kind, `metadata` is field 1.

use std::collections::BTreeMap;

use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use sluice_objects::protobuf::wire::{Content, MAGIC, find};

use super::{Codec, INITIAL_EVENTS_END, ListMeta};

/// The empty `contentEncoding` and `contentType`, which apiservers always write.
const ENVELOPE_END: &[u8] = b"\x1a\x00\x22\x00";

const METADATA: u32 = 1;
const UID: u32 = 5;
const RESOURCE_VERSION: u32 = 6;
const DELETION_TIMESTAMP: u32 = 9;

#[derive(Message)]
struct TypeMeta {
    #[prost(string, tag = 1)]
    api_version: String,
    #[prost(string, tag = 2)]
    kind: String,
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
struct BookmarkMetadata {
    #[prost(string, tag = 6)]
    resource_version: String,
    #[prost(btree_map = "string, string", tag = 12)]
    annotations: BTreeMap<String, String>,
}

/// The length of a field with a one-byte key and `length` bytes of content.
pub(super) fn field_len(length: usize) -> usize {
    1 + encoded_len_varint(length as u64) + length
}

fn write_header(out: &mut Vec<u8>, number: u32, length: usize) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(length as u64, out);
}

pub(crate) fn write_field(out: &mut Vec<u8>, number: u32, value: &[u8]) {
    write_header(out, number, value.len());
    out.extend_from_slice(value);
}

pub(super) fn write_item_header(out: &mut Vec<u8>, length: usize) {
    write_header(out, 2, length);
}

/// An item without its other fields.
pub(super) fn only_metadata(item: &[u8]) -> &[u8] {
    let metadata = find(item, METADATA).and_then(|(span, _)| item.get(span));
    metadata.unwrap_or_default()
}

fn metadata_field(item: &[u8], number: u32) -> Option<Content<'_>> {
    let (_, metadata) = find(item, METADATA)?;
    let (_, content) = find(metadata.bytes().ok()?, number)?;
    Some(content)
}

pub(super) fn uid(item: &[u8]) -> Option<&str> {
    metadata_field(item, UID)?.text().ok()
}

pub(super) fn is_terminating(item: &[u8]) -> bool {
    metadata_field(item, DELETION_TIMESTAMP).is_some()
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

/// A message with other content in the field at `path`. `None` if it has no such field.
pub(crate) fn replace(message: &[u8], path: &[u32], content: &[u8]) -> Option<Vec<u8>> {
    let Some((&number, rest)) = path.split_first() else {
        return Some(content.to_vec());
    };
    let (span, old) = find(message, number)?;
    let new = replace(old.bytes().ok()?, rest, content)?;
    let mut out = message.get(..span.start)?.to_vec();
    write_field(&mut out, number, &new);
    out.extend_from_slice(message.get(span.end..)?);
    Some(out)
}

pub(super) fn with_revision(item: &[u8], revision: u64) -> Vec<u8> {
    let path = [METADATA, RESOURCE_VERSION];
    let version = revision.to_string();
    // The object was decoded with a resource version, so both fields exist.
    replace(item, &path, version.as_bytes()).unwrap_or_else(|| item.to_vec())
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

pub(super) fn expired_status(message: &str) -> Vec<u8> {
    #[derive(Message)]
    struct Status {
        #[prost(string, tag = 2)]
        status: String,
        #[prost(string, tag = 3)]
        message: String,
        #[prost(string, tag = 4)]
        reason: String,
        #[prost(int32, tag = 6)]
        code: i32,
    }
    let status = Status {
        status: "Failure".to_owned(),
        message: message.to_owned(),
        reason: "Expired".to_owned(),
        code: 410,
    };
    status.encode_to_vec()
}
