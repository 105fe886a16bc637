//! Turns the apiserver's items and events into cached objects, and wraps those into responses of
//! the same form. The readers are in `sluice_objects::raw`.

mod fields;
pub mod fuzzing;
mod json;
pub(crate) mod protobuf;
mod service;

#[cfg(test)]
pub(crate) mod tests;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use sluice_objects::json_path;
use sluice_objects::raw::{self, Field};

use crate::object::{Object, parse_revision};

pub(crate) use fields::{NODE_NAME, has_fields};
pub(crate) use raw::Encoding;

/// The annotation of the bookmark that ends a streaming list.
pub(crate) const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

/// What a client gets of each object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Form {
    #[default]
    Whole,
    /// A `PartialObjectMetadata`, whose only field has the same bytes as in the whole object.
    Metadata,
}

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

/// What discovery and the first page of a list show about a resource's objects.
pub(crate) struct ResourceType<'a> {
    pub(crate) api_version: &'a str,
    pub(crate) kind: &'a str,
    pub(crate) list_kind: &'a str,
    pub(crate) is_namespaced: bool,
    pub(crate) is_custom: bool,
}

impl ResourceType<'static> {
    /// For the fuzz target and the tests, which have no apiserver.
    const POD: Self = ResourceType {
        api_version: "v1",
        kind: "Pod",
        list_kind: "PodList",
        is_namespaced: true,
        is_custom: false,
    };
}

/// The form of one kind in one encoding.
#[derive(Debug)]
pub(crate) struct Codec {
    pub(crate) encoding: Encoding,
    pub(crate) form: Form,
    pub(crate) is_namespaced: bool,
    pub(crate) is_custom: bool,
    pub(crate) fields: &'static [Field],
    /// Whether its objects may be stored as differences from one another.
    may_share: bool,
    api_version: String,
    kind: String,
    list_kind: String,
    /// What precedes a list item to make it a whole object.
    type_prefix: Vec<u8>,
    /// For built-in kinds. Clients want the metadata of custom resources in another encoding.
    metadata: Option<Arc<Codec>>,
}

impl Codec {
    pub(crate) fn new(encoding: Encoding, resource: &ResourceType<'_>) -> Self {
        let ResourceType {
            api_version,
            kind,
            list_kind,
            is_namespaced,
            is_custom,
        } = *resource;
        let metadata = Codec {
            form: Form::Metadata,
            list_kind: "PartialObjectMetadataList".to_owned(),
            ..Codec::of_kind(encoding, "meta.k8s.io/v1", "PartialObjectMetadata", false)
        };
        Codec {
            is_namespaced,
            // The size of a difference would tell whoever can write one Secret about the others.
            may_share: (api_version, kind) != ("v1", "Secret"),
            list_kind: list_kind.to_owned(),
            metadata: (!is_custom).then(|| Arc::new(metadata)),
            ..Codec::of_kind(encoding, api_version, kind, is_custom)
        }
    }

    /// Without what only a feed needs. Its objects stay whole.
    pub(crate) fn of_kind(
        encoding: Encoding,
        api_version: &str,
        kind: &str,
        is_custom: bool,
    ) -> Self {
        Codec {
            encoding,
            form: Form::Whole,
            is_namespaced: false,
            is_custom,
            fields: fields::of(api_version, kind),
            may_share: false,
            api_version: api_version.to_owned(),
            kind: kind.to_owned(),
            list_kind: String::new(),
            type_prefix: match encoding {
                Encoding::Json => json::type_prefix(api_version, kind, is_custom),
                Encoding::Protobuf => protobuf::type_prefix(api_version, kind),
            },
            metadata: None,
        }
    }

    /// The codec that writes this kind's cached objects in `form`.
    pub(crate) fn in_form(self: &Arc<Self>, form: Form) -> Option<&Arc<Self>> {
        match form {
            Form::Whole => Some(self),
            Form::Metadata => self.metadata.as_ref(),
        }
    }

    /// The part of a cached item that it writes.
    fn part<'a>(&self, item: &'a [u8]) -> Cow<'a, [u8]> {
        match (self.form, self.encoding) {
            (Form::Whole, _) => item.into(),
            (Form::Metadata, Encoding::Json) => json::only_metadata(item).into(),
            (Form::Metadata, Encoding::Protobuf) => protobuf::only_metadata(item).into(),
        }
    }

    pub(crate) fn has_node_name(&self) -> bool {
        self.fields.first().is_some_and(|it| it.name == NODE_NAME)
    }

    pub(crate) fn decode_item(&self, item: &[u8]) -> Result<Arc<Object>, Malformed> {
        let found = raw::item(self.encoding, item, self.fields)?;
        let object = Object::new(item, &found, self.may_share)?;
        // Only in protobuf does this cost nothing. JSON is measured by its first such list.
        if self.encoding == Encoding::Protobuf {
            object.metadata_len(|item| protobuf::only_metadata(item).len());
        }
        Ok(object)
    }

    /// An event's object as an apiserver would list it; `None` if that is the same.
    pub(crate) fn as_listed(&self, object: &Object) -> Option<Arc<Object>> {
        (self.kind == "Service" && self.api_version == "v1").then_some(())?;
        let item = service::as_listed(self.encoding, &object.stored.read())?;
        self.decode_item(&item).ok()
    }

    pub(crate) fn uid(&self, item: &[u8]) -> Option<String> {
        Some(match self.encoding {
            Encoding::Json => json_path::text(item, &json_path::path("metadata.uid")),
            Encoding::Protobuf => protobuf::uid(item)?.to_owned(),
        })
    }

    /// `None` if the object has another UID.
    pub(crate) fn is_terminating(&self, object: &Object, uid: &str) -> Option<bool> {
        let item = object.stored.read();
        let text = |path| json_path::text(&item, &json_path::path(path));
        (self.uid(&item)? == uid).then(|| match self.encoding {
            Encoding::Json => !text("metadata.deletionTimestamp").is_empty(),
            Encoding::Protobuf => protobuf::is_terminating(&item),
        })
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
            Encoding::Json => json::list_frame(self, meta, item_bytes == 0),
            Encoding::Protobuf => protobuf::list_frame(self, meta, item_bytes),
        }
    }

    /// How many bytes [`Codec::write_item`] writes.
    pub(crate) fn item_len(&self, object: &Object, is_first: bool) -> usize {
        let length = match self.form {
            Form::Whole => object.stored.len(),
            Form::Metadata => object.metadata_len(|item| self.part(item).len()),
        };
        let separator = usize::from(!is_first);
        match (self.encoding, self.form) {
            (Encoding::Json, Form::Whole) => separator + length,
            (Encoding::Json, Form::Metadata) => separator + self.type_prefix.len() + length - 1,
            (Encoding::Protobuf, _) => protobuf::field_len(length),
        }
    }

    pub(crate) fn write_item(&self, out: &mut Vec<u8>, object: &Object, is_first: bool) {
        let whole = object.stored.read();
        let item = self.part(&whole);
        match self.encoding {
            Encoding::Json if is_first => {}
            Encoding::Json => out.push(b','),
            Encoding::Protobuf => protobuf::write_item_header(out, item.len()),
        }
        match (self.encoding, self.form) {
            // These items name their type.
            (Encoding::Json, Form::Metadata) => json::write_object(self, out, &item),
            _ => out.extend_from_slice(&item),
        }
    }

    /// The body of a GET.
    pub(crate) fn whole_object(&self, object: &Object) -> Vec<u8> {
        let whole = object.stored.read();
        let item = self.part(&whole);
        let mut out = Vec::with_capacity(self.type_prefix.len() + item.len() + 16);
        match self.encoding {
            Encoding::Json => {
                json::write_object(self, &mut out, &item);
                out.push(b'\n');
            }
            Encoding::Protobuf => protobuf::write_object(self, &mut out, &item),
        }
        out
    }

    pub(crate) fn write_event(&self, out: &mut Vec<u8>, event_type: &str, item: &[u8]) {
        let item = self.part(item);
        out.reserve(self.type_prefix.len() + item.len() + 48);
        match self.encoding {
            Encoding::Json => json::write_event(self, out, event_type, &item),
            Encoding::Protobuf => protobuf::write_event(self, out, event_type, &item),
        }
    }

    /// An object that was deleted or left a selector has its last state and the event's version.
    /// `item` is its bytes.
    pub(crate) fn write_deleted(
        &self,
        out: &mut Vec<u8>,
        object: &Object,
        item: &[u8],
        revision: u64,
    ) {
        let item = match self.encoding {
            Encoding::Json => json::with_revision(item, object.revision_at, revision),
            Encoding::Protobuf => protobuf::with_revision(item, revision),
        };
        self.write_event(out, "DELETED", &item);
    }

    /// The `ERROR` event with code 410, after which a client lists again.
    pub(crate) fn expired_event(&self, message: &str) -> Vec<u8> {
        let item = match self.encoding {
            Encoding::Json => json::expired_status(message),
            Encoding::Protobuf => protobuf::expired_status(message),
        };
        let mut out = Vec::new();
        Codec::of_kind(self.encoding, "v1", "Status", false).write_event(&mut out, "ERROR", &item);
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
