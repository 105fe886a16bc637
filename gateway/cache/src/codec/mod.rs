//! Turns the apiserver's items and events into cached objects, and wraps those into responses of
//! the same form. The readers are in `sluice_objects::raw`.

mod fields;
pub mod fuzzing;
mod json;
mod protobuf;

#[cfg(test)]
pub(crate) mod tests;

use std::sync::Arc;

use bytes::Bytes;
use sluice_objects::raw::{self, Field};

use crate::object::{Object, parse_revision};

pub(crate) use fields::NODE_NAME;
pub(crate) use raw::Encoding;

/// The annotation of the bookmark that ends a streaming list.
pub(crate) const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

/// A response that the cache cannot use.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Malformed(String);

impl Malformed {
    pub(crate) fn new(why: impl ToString) -> Self {
        Malformed(why.to_string())
    }
}

impl From<raw::Malformed> for Malformed {
    fn from(error: raw::Malformed) -> Self {
        Malformed::new(error)
    }
}

/// One page of an upstream list.
pub(crate) struct List {
    pub(crate) kind: String,
    /// Whether it has the sorted keys of a custom resource's list.
    pub(crate) is_custom: bool,
    pub(crate) revision: u64,
    pub(crate) continue_token: String,
    pub(crate) items: Vec<Bytes>,
}

impl TryFrom<raw::List> for List {
    type Error = Malformed;

    fn try_from(list: raw::List) -> Result<Self, Malformed> {
        Ok(List {
            revision: parse_revision(&list.resource_version)?,
            kind: list.kind,
            is_custom: list.is_custom,
            continue_token: list.continue_token,
            items: list.items,
        })
    }
}

/// The metadata of a list that the cache serves.
#[derive(Default)]
pub(crate) struct ListMeta {
    pub(crate) revision: u64,
    pub(crate) continue_token: String,
    pub(crate) remaining: Option<u64>,
}

/// An upstream watch event.
pub(crate) enum Event {
    Put(Arc<Object>),
    Deleted(Arc<Object>),
    Bookmark(u64),
}

/// The form of one kind in one encoding.
#[derive(Debug)]
pub(crate) struct Codec {
    pub(crate) encoding: Encoding,
    pub(crate) is_namespaced: bool,
    pub(crate) is_custom: bool,
    pub(crate) fields: &'static [Field],
    api_version: String,
    kind: String,
    list_kind: String,
    /// What precedes a list item to make it a whole object.
    type_prefix: Vec<u8>,
}

impl Codec {
    pub(crate) fn new(
        encoding: Encoding,
        (api_version, kind): (&str, &str),
        is_namespaced: bool,
        list: &List,
    ) -> Self {
        Codec {
            encoding,
            is_namespaced,
            is_custom: list.is_custom,
            fields: fields::of(api_version, kind),
            api_version: api_version.to_owned(),
            kind: kind.to_owned(),
            list_kind: list.kind.clone(),
            type_prefix: match encoding {
                Encoding::Json => json::type_prefix(api_version, kind, list.is_custom),
                Encoding::Protobuf => protobuf::type_prefix(api_version, kind),
            },
        }
    }

    pub(crate) fn has_node_name(&self) -> bool {
        self.fields.first().is_some_and(|it| it.name == NODE_NAME)
    }

    pub(crate) fn decode_item(&self, item: &[u8]) -> Result<Arc<Object>, Malformed> {
        Object::new(item, &raw::item(self.encoding, item, self.fields)?)
    }

    pub(crate) fn decode_event(&self, event: &raw::Event) -> Result<Event, Malformed> {
        let decode = |object: &[u8]| match self.encoding {
            Encoding::Json => self.decode_item(&json::item_of(self, object)?),
            Encoding::Protobuf => self.decode_item(object),
        };
        Ok(match event {
            raw::Event::Added(object) | raw::Event::Modified(object) => Event::Put(decode(object)?),
            raw::Event::Deleted(object) => Event::Deleted(decode(object)?),
            raw::Event::Bookmark(version) => Event::Bookmark(parse_revision(version)?),
        })
    }

    /// The bytes before and after the items of a list. `item_bytes` sums [`Codec::item_len`].
    pub(crate) fn list_frame(&self, meta: &ListMeta, item_bytes: usize) -> (Vec<u8>, Vec<u8>) {
        match self.encoding {
            Encoding::Json => json::list_frame(self, meta),
            Encoding::Protobuf => protobuf::list_frame(self, meta, item_bytes),
        }
    }

    /// How many bytes [`Codec::write_item`] writes.
    pub(crate) fn item_len(&self, object: &Object, is_first: bool) -> usize {
        match self.encoding {
            Encoding::Json => object.bytes.len() + usize::from(!is_first),
            Encoding::Protobuf => protobuf::field_len(object.bytes.len()),
        }
    }

    pub(crate) fn write_item(&self, out: &mut Vec<u8>, object: &Object, is_first: bool) {
        match self.encoding {
            Encoding::Json if is_first => {}
            Encoding::Json => out.push(b','),
            Encoding::Protobuf => protobuf::write_item_header(out, object.bytes.len()),
        }
        out.extend_from_slice(&object.bytes);
    }

    /// The body of a GET.
    pub(crate) fn whole_object(&self, object: &Object) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.type_prefix.len() + object.bytes.len() + 16);
        match self.encoding {
            Encoding::Json => {
                json::write_object(self, &mut out, &object.bytes);
                out.push(b'\n');
            }
            Encoding::Protobuf => protobuf::write_object(self, &mut out, &object.bytes),
        }
        out
    }

    pub(crate) fn write_event(&self, out: &mut Vec<u8>, event_type: &str, item: &[u8]) {
        out.reserve(self.type_prefix.len() + item.len() + 48);
        match self.encoding {
            Encoding::Json => json::write_event(self, out, event_type, item),
            Encoding::Protobuf => protobuf::write_event(self, out, event_type, item),
        }
    }

    /// An object that was deleted or left a selector has its last state and the event's version.
    pub(crate) fn write_deleted(&self, out: &mut Vec<u8>, object: &Object, revision: u64) {
        let item = match self.encoding {
            Encoding::Json => json::with_revision(object, revision),
            Encoding::Protobuf => protobuf::with_revision(object, revision),
        };
        self.write_event(out, "DELETED", &item);
    }

    /// The `ERROR` event with code 410, after which a client lists again.
    pub(crate) fn expired_event(&self, message: &str) -> Vec<u8> {
        let list = List {
            kind: String::new(),
            is_custom: false,
            revision: 0,
            continue_token: String::new(),
            items: Vec::new(),
        };
        let item = match self.encoding {
            Encoding::Json => json::expired_status(message),
            Encoding::Protobuf => protobuf::expired_status(message),
        };
        let mut out = Vec::new();
        Codec::new(self.encoding, ("v1", "Status"), false, &list)
            .write_event(&mut out, "ERROR", &item);
        out
    }

    pub(crate) fn write_bookmark(&self, out: &mut Vec<u8>, revision: u64, ends_list: bool) {
        let item = match self.encoding {
            Encoding::Json => json::bookmark(self, revision, ends_list),
            Encoding::Protobuf => protobuf::bookmark(revision, ends_list),
        };
        self.write_event(out, "BOOKMARK", &item);
    }
}
