//! Whether a write may remove a finalizer. Holding it back would keep an object from being deleted.
//!
//! An update or an apply removes one by leaving it out, so the live object is needed. Whatever cannot
//! be read counts as a removal.

use http::HeaderMap;
use http::header::CONTENT_TYPE;
use memchr::memmem;
use serde::Deserialize;
use serde_json::value::RawValue;
use sluice_core::request::{RequestInfo, Verb};
use sluice_objects::protobuf::wire::{self, Fields};
use sluice_objects::raw;

/// The protobuf field numbers of `metadata`, and of `finalizers` in it.
const METADATA: u32 = 1;
const FINALIZERS: u64 = 14;

#[derive(Deserialize)]
struct Object<M> {
    metadata: M,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LiveMetadata<'a> {
    #[serde(default)]
    finalizers: Vec<String>,
    #[serde(borrow, default)]
    managed_fields: Vec<Manager<'a>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Manager<'a> {
    manager: Option<String>,
    #[serde(borrow)]
    fields_v1: Option<&'a RawValue>,
}

/// The list stays text, because a client chooses its length.
#[derive(Deserialize)]
struct WrittenMetadata<'a> {
    #[serde(borrow)]
    finalizers: &'a RawValue,
}

/// An update or a patch that could remove a finalizer.
#[derive(Debug)]
pub struct FinalizerCheck<'a> {
    body: &'a [u8],
    /// The field manager of an apply, which can remove only its own finalizers.
    applier: Option<String>,
}

fn contains(bytes: &[u8], text: &str) -> bool {
    memmem::find(bytes, text.as_bytes()).is_some()
}

impl<'a> FinalizerCheck<'a> {
    /// `None` if the request alone shows that it removes none.
    #[must_use]
    pub fn of(info: &RequestInfo, headers: &HeaderMap, body: &'a [u8]) -> Option<Self> {
        let content_type = headers.get(CONTENT_TYPE);
        let is_apply = content_type.is_some_and(|value| contains(value.as_bytes(), "apply-patch"));
        let has_any = |words: [&str; 2]| words.iter().any(|word| contains(body, word));
        // An update or an apply removes a finalizer by leaving it out. Any other patch has to name
        // the finalizers, or to replace or delete the metadata as a whole.
        let is_whole = is_apply || info.verb() == Verb::Update;
        let is_named = !is_whole && has_any(["\"finalizers\"", "/finalizers"]);
        let may_omit = is_whole || has_any(["\"/metadata\"", "\"$patch\""]);
        // A status often comes without the metadata, and is not meant to change it.
        let is_possible = is_named || (may_omit && info.subresource().is_empty());
        let applier = info.query_value("fieldManager").filter(|_| is_apply);
        is_possible.then(|| FinalizerCheck {
            body,
            applier: applier.map(Into::into),
        })
    }

    /// Whether it may remove one from `live`, which is the object or its metadata in JSON.
    #[must_use]
    pub fn may_remove_from(&self, live: &[u8]) -> bool {
        let Ok(Object { metadata }) = raw::typed::<Object<LiveMetadata<'_>>>(live) else {
            return true;
        };
        let is_owned = |finalizer: &str| {
            let managers = metadata.managed_fields.iter();
            let own = managers.filter(|entry| entry.manager == self.applier);
            own.filter_map(|entry| entry.fields_v1)
                .any(|fields| fields.get().contains(finalizer))
        };
        metadata.finalizers.iter().any(|finalizer| {
            (self.applier.is_none() || is_owned(finalizer)) && self.keeps(finalizer) != Some(true)
        })
    }

    /// Whether the body still lists `finalizer`; `None` if its finalizers cannot be read.
    fn keeps(&self, finalizer: &str) -> Option<bool> {
        if let Ok((_, message)) = wire::open(self.body) {
            let (_, metadata) = wire::find(message, METADATA)?;
            let fields = Fields::new(metadata.bytes().ok()?);
            let kept = (FINALIZERS, wire::Content::Bytes(finalizer.as_bytes()));
            return Some(fields.flatten().any(|field| field == kept));
        }
        let written: Object<WrittenMetadata<'_>> = raw::typed(self.body).ok()?;
        let list = written.metadata.finalizers.get();
        Some(list.contains(&format!("\"{finalizer}\"")))
    }
}
