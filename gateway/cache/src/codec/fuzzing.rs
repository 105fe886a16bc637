//! The codecs' entry point for `e2e/fuzz`.

use sluice_objects::raw::{self, Encoding};

use super::{Codec, Event, ListMeta, ResourceType};

/// What the cache would send for one pod.
pub struct Responses {
    /// `ADDED`, then `DELETED` and a bookmark at the given revision.
    pub watch: Vec<u8>,
    /// A list at the given revision that holds the pod twice.
    pub list: Vec<u8>,
    /// The response to a GET.
    pub object: Vec<u8>,
}

/// Caches the pod of an upstream event and serves it again; `None` if the cache refuses it.
#[must_use]
pub fn serve_pod(encoding: Encoding, event: &raw::Event, revision: u64) -> Option<Responses> {
    let codec = Codec::new(encoding, &ResourceType::POD);
    let (Event::Put(pod) | Event::Deleted(pod)) = codec.decode_event(event).ok()? else {
        return None;
    };
    let mut watch = Vec::new();
    let item = pod.stored.read();
    codec.write_event(&mut watch, "ADDED", &item);
    codec.write_deleted(&mut watch, &pod, &item, revision);
    codec.write_bookmark(&mut watch, revision, true);
    let meta = ListMeta {
        revision,
        ..ListMeta::default()
    };
    let item_bytes = codec.item_len(&pod, true) + codec.item_len(&pod, false);
    let (mut list, tail) = codec.list_frame(&meta, item_bytes);
    codec.write_item(&mut list, &pod, true);
    codec.write_item(&mut list, &pod, false);
    list.extend(tail);
    Some(Responses {
        watch,
        list,
        object: codec.whole_object(&pod),
    })
}
