//! The way into the overload policy's queue, for a client's request and for the reads made for it.

use std::sync::Arc;
use std::time::Instant;

use http::HeaderMap;
use http::header::ACCEPT;
use serde_json::Value;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_kube::{Client, Limits, Path};
use sluice_policy::overload::{Caller, Entry, Overload, Payload};
use sluice_proxy::upstream::Cluster;

use super::span;
use super::trace::Trace;

/// Records a wait in a queue when it is dropped, and so also if the client gives up.
pub(super) struct QueueWait<'a> {
    pub(super) trace: &'a mut Trace,
    pub(super) since: Option<Instant>,
}

impl Drop for QueueWait<'_> {
    fn drop(&mut self) {
        if let Some(since) = self.since {
            self.trace.record_wait_in(span::OVERLOAD_QUEUE, since);
        }
    }
}

pub(super) fn payload_of(headers: &HeaderMap, body_bytes: Option<u64>) -> Payload {
    let accept = headers.get(ACCEPT);
    let accept = accept.and_then(|it| it.to_str().ok()).unwrap_or_default();
    Payload {
        body_bytes,
        is_partial: accept.contains("as=Table") || accept.contains("as=PartialObjectMetadata"),
    }
}

/// Takes seats for a request, or a position in the queue.
pub(super) fn enter(
    overload: &Arc<Overload>,
    cluster: Option<&Arc<Cluster>>,
    info: &RequestInfo,
    headers: &HeaderMap,
    caller: Caller<'_>,
    now: Instant,
) -> Entry {
    // The forwarder will choose this endpoint whatever its load, as for a namespace's creates.
    let bound_to = cluster.and_then(|cluster| {
        let user = &caller.user.name;
        cluster.bound_endpoint(info, headers, user, caller.source, caller.subset)
    });
    let caller = Caller {
        bound_to: bound_to.as_deref(),
        ..caller
    };
    let entry = overload.enter(info, caller, now);
    if let Some(cluster) = cluster {
        count_events(overload, cluster, &entry, info, now);
    }
    entry
}

/// Counts the Events that a waiting request would scan, if the policy asks for that.
///
/// The list has the gateway's own credential, because the caller may only have the right to watch.
/// It is a task of its own, since other requests wait for it even if this one is cancelled.
fn count_events(
    overload: &Arc<Overload>,
    cluster: &Arc<Cluster>,
    entry: &Entry,
    info: &RequestInfo,
    now: Instant,
) {
    let Some(count) = overload.start_event_count(entry, now) else {
        return;
    };
    // Both groups of Events serve the same objects.
    let path = match info.namespace() {
        "" => Path::fixed("/api/v1"),
        namespace => Path::fixed("/api/v1/namespaces").join(namespace),
    };
    let request = sluice_kube::Request::get(path.join("events")).param("limit", 1);
    let overload = Arc::clone(overload);
    let cluster = Arc::clone(cluster);
    tokio::spawn(async move {
        let sent = Client::new(&*cluster, Limits::SMALL).send(request).await;
        let bytes = sent.as_ref().map_or(0, |it| it.body.len() as u64);
        match sent.and_then(sluice_kube::Response::json) {
            Ok(page) => {
                if let Some(events) = collection_length(&page) {
                    overload.record_event_count(count, events, bytes, clock::now());
                }
            }
            Err(error) => tracing::debug!(%error, "cannot count Events"),
        }
    });
}

/// The number of objects in the collection of a first page; `None` if the page does not tell.
fn collection_length(page: &Value) -> Option<u64> {
    let items = page["items"].as_array()?.len() as u64;
    let metadata = &page["metadata"];
    if metadata["continue"].as_str().is_none_or(str::is_empty) {
        return Some(items);
    }
    metadata["remainingItemCount"].as_u64()?.checked_add(items)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_page_tells_the_length_if_it_is_the_last_or_counts_the_rest() {
        for (metadata, length) in [
            (json!({}), Some(1)),
            (json!({"continue": "a", "remainingItemCount": 9}), Some(10)),
            (json!({"continue": "a"}), None),
        ] {
            let page = json!({"metadata": metadata, "items": [{}]});
            assert_eq!(collection_length(&page), length, "{page}");
        }
    }
}
