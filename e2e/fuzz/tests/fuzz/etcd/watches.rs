//! Compares the events of watches with the model's changes.
//!
//! The check ends with a progress request. The server may respond only after it has sent all events
//! up to that revision, so an event that is still missing then has been lost.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use sluice_metastore::etcd::client::etcdserverpb as pb;
use sluice_metastore::etcd::client::mvccpb::event::EventType;
use sluice_metastore::etcd::client::mvccpb::{Event, KeyValue};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Streaming;

use pb::watch_client::WatchClient;
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;

use super::connection::Connection;
use super::model::{Model, is_within};
use crate::choices::Choices;

/// Far longer than any response takes, so only a lost one times out.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// How many progress requests are sent, 300 ms apart.
const PROGRESS_ATTEMPTS: u32 = 6;
const MAX_WATCHES: usize = 3;
/// How far in the future a watch may start. Filler writes advance the store to that revision.
const MAX_REVISIONS_AHEAD: usize = 6;

struct OpenWatch {
    request: pb::WatchCreateRequest,
    /// The first revision that it must deliver.
    from: i64,
    /// The compact revision when it was created.
    compacted: i64,
    id: i64,
    seen: Vec<Event>,
}

/// Watches of one stream.
pub(crate) struct Watches {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
    all: Vec<OpenWatch>,
}

impl Watches {
    pub(crate) async fn open(
        choices: &mut Choices<'_>,
        connection: &Connection,
        model: &Model,
    ) -> Result<Option<Watches>, String> {
        let (requests, outgoing) = mpsc::channel(16);
        let outgoing = futures_util::stream::unfold(outgoing, |mut outgoing| async {
            let next = outgoing.recv().await?;
            Some((next, outgoing))
        });
        let count = choices.below(MAX_WATCHES + 1);
        let creates: Vec<_> = (0..count).map(|_| create_request(choices, model)).collect();
        for request in &creates {
            let create = RequestUnion::CreateRequest(request.clone());
            send(&requests, create).await?;
        }
        if creates.is_empty() {
            return Ok(None);
        }
        // etcd sends no response headers until it has received a request, so these are queued
        // first.
        let mut client = WatchClient::new(connection.channel.clone());
        let responses = client.watch(outgoing.boxed()).await;
        let mut watches = Watches {
            requests,
            responses: responses.map_err(|e| e.message().to_owned())?.into_inner(),
            all: Vec::new(),
        };
        for request in creates {
            watches.created(request, model).await?;
        }
        Ok(Some(watches))
    }

    async fn next(&mut self, awaited: &str) -> Result<pb::WatchResponse, String> {
        let response = timeout(RESPONSE_TIMEOUT, self.responses.message()).await;
        let response = response.map_err(|_| format!("timed out waiting for {awaited}"))?;
        let response =
            response.map_err(|e| format!("failed while waiting for {awaited}: {}", e.message()))?;
        response.ok_or_else(|| format!("the stream ended before {awaited}"))
    }

    /// Records events until a response without any arrives, and returns that response.
    async fn after_events(&mut self, awaited: &str) -> Result<pb::WatchResponse, String> {
        loop {
            let response = self.next(awaited).await?;
            if response.events.is_empty() {
                return Ok(response);
            }
            let id = response.watch_id;
            let known = self.all.iter_mut().find(|watch| watch.id == id);
            let watch = known.ok_or_else(|| format!("events for the unknown watch {id}"))?;
            let first = response.events.first().map_or(0, revision);
            if watch
                .seen
                .last()
                .is_some_and(|last| revision(last) >= first)
            {
                return Err(format!(
                    "watch {id}: revision {first} is split over responses or out of order"
                ));
            }
            watch.seen.extend(response.events);
        }
    }

    async fn created(
        &mut self,
        request: pb::WatchCreateRequest,
        model: &Model,
    ) -> Result<(), String> {
        let label = format!("{request:?}");
        let response = self
            .after_events("the response to a create request")
            .await?;
        if !response.created {
            return Err(format!("{label}: expected a creation, got {response:?}"));
        }
        let header = response.header.unwrap_or_default();
        if header.revision != model.revision() {
            return Err(format!("{label}: created at {}", header.revision));
        }
        let key: &[u8] = if request.key.is_empty() {
            b"\0"
        } else {
            &request.key
        };
        let end: &[u8] = &request.range_end;
        let is_empty = !matches!(end, [] | [0]) && key >= end;
        if request.start_revision < 0 || is_empty {
            if response.canceled && response.watch_id == -1 && !response.cancel_reason.is_empty() {
                return Ok(());
            }
            return Err(format!("{label}: accepted although invalid, {response:?}"));
        }
        if response.canceled {
            return Err(format!("{label}: rejected, {response:?}"));
        }
        if request.start_revision > 0 && request.start_revision < model.compacted {
            let cancellation = self
                .after_events("the cancellation of a compacted watch")
                .await?;
            if cancellation.canceled && cancellation.compact_revision == model.compacted {
                return Ok(());
            }
            return Err(format!(
                "{label}: compacted at {}, but got {cancellation:?}",
                model.compacted
            ));
        }
        let from = match request.start_revision {
            0 => model.revision() + 1,
            start => start,
        };
        self.all.push(OpenWatch {
            request,
            from,
            compacted: model.compacted,
            id: response.watch_id,
            seen: Vec::new(),
        });
        Ok(())
    }

    /// Whether a watch starts after `revision`.
    pub(crate) fn any_starts_after(&self, revision: i64) -> bool {
        self.all.iter().any(|watch| watch.from > revision)
    }

    /// Reads the remaining events, and compares each watch with the model.
    pub(crate) async fn check_events(&mut self, model: &Model) -> Result<(), String> {
        if self.all.is_empty() {
            return Ok(());
        }
        for attempt in 1.. {
            if attempt > PROGRESS_ATTEMPTS {
                let creates: Vec<_> = self.all.iter().map(|watch| &watch.request).collect();
                let at = model.revision();
                return Err(format!("no progress to revision {at} for {creates:?}"));
            }
            let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            send(&self.requests, request).await?;
            // The server ignores a progress request until all watches have caught up, so retry.
            let received = timeout(Duration::from_millis(300), self.after_events("progress")).await;
            let Ok(response) = received else {
                continue;
            };
            let response = response?;
            let at = response.header.unwrap_or_default().revision;
            if response.canceled || response.watch_id != -1 || at > model.revision() {
                return Err(format!("invalid progress response: {response:?}"));
            }
            if at == model.revision() {
                break;
            }
        }
        for watch in &self.all {
            let expected = events(watch, model);
            if watch.seen != expected {
                return Err(format!(
                    "{:?} delivered {:?} instead of {expected:?}",
                    watch.request, watch.seen
                ));
            }
        }
        Ok(())
    }
}

async fn send(
    requests: &mpsc::Sender<pb::WatchRequest>,
    request: RequestUnion,
) -> Result<(), String> {
    let request = pb::WatchRequest {
        request_union: Some(request),
    };
    let sent = requests.send(request).await;
    sent.map_err(|_| "the stream of requests is closed".to_owned())
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

fn create_request(choices: &mut Choices<'_>, model: &Model) -> pb::WatchCreateRequest {
    let ahead = i64::try_from(choices.below(MAX_REVISIONS_AHEAD)).unwrap();
    let start_revision = match choices.below(8) {
        0 => 0,
        1 => -1,
        2 => model.revision() + ahead,
        3 => model.compacted + ahead - 2,
        _ => model.base() + i64::try_from(choices.below(24)).unwrap(),
    };
    let start_revision = start_revision.min(model.revision() + 6).max(-1);
    // The model lacks the history of a real etcd from before it was emptied.
    let start_revision = match start_revision {
        before if before > 0 && model.base() > 1 => before.max(model.base() + 1),
        start => start,
    };
    let filters = match choices.below(6) {
        1 => vec![i32::from(FilterType::Noput)],
        2 => vec![i32::from(FilterType::Nodelete)],
        _ => Vec::new(),
    };
    pb::WatchCreateRequest {
        key: Bytes::from_static(choices.pick(&[b"a", b"\0", b"", b"b", b"a/"])),
        range_end: Bytes::from_static(choices.pick(&[b"", b"\0", b"\0", b"b", b"c", b"\xff"])),
        start_revision,
        prev_kv: choices.below(2) == 1,
        filters,
        progress_notify: choices.below(2) == 1,
        ..Default::default()
    }
}

/// The events that a watch must have delivered.
fn events(watch: &OpenWatch, model: &Model) -> Vec<Event> {
    let request = &watch.request;
    let is_filtered = |kind: FilterType| request.filters.contains(&i32::from(kind));
    let key: &[u8] = if request.key.is_empty() {
        b"\0"
    } else {
        &request.key
    };
    let mut events = Vec::new();
    for at in watch.from.max(model.base() + 1)..=model.revision() {
        for changed in model.changed(at) {
            if !is_within(changed, key, &request.range_end) {
                continue;
            }
            let now = model.at(at).get(changed);
            let before = model.at(at - 1).get(changed);
            // etcd reads the previous value from the revision before, which may be compacted.
            let is_known = request.prev_kv && at > watch.compacted;
            let prev_kv = before.filter(|_| is_known).cloned();
            let (kind, filter, kv) = match now {
                Some(kv) => (EventType::Put, FilterType::Noput, kv.clone()),
                None => {
                    let tombstone = KeyValue {
                        key: changed.clone(),
                        mod_revision: at,
                        ..KeyValue::default()
                    };
                    (EventType::Delete, FilterType::Nodelete, tombstone)
                }
            };
            if !is_filtered(filter) {
                events.push(Event {
                    r#type: kind.into(),
                    kv: Some(kv),
                    prev_kv,
                });
            }
        }
    }
    events
}
