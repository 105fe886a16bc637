//! Releases the in-flight permits of a streaming list when its initial events have been sent.
//!
//! The response is split into events, so that an object which merely contains the text of the
//! final bookmark does not end the list early.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderMap, Response, StatusCode};
use http_body::{Body as HttpBody, Frame, SizeHint};
use memchr::{memchr, memmem};
use parking_lot::Mutex;
use serde::Deserialize;
use sluice_core::body::{Body, BodyError};

use super::admission::Ticket;

/// How long a list keeps its permits if the bookmark is never seen: the client did not allow
/// bookmarks, stopped reading, or uses WebSocket or CBOR. An apiserver ends a plain list after
/// the same time.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);

const END_ANNOTATION: &[u8] = b"k8s.io/initial-events-end";

/// Field 1 of a protobuf `WatchEvent`.
const PROTOBUF_BOOKMARK: &[u8] = b"\x0a\x08BOOKMARK";

/// Larger events are not inspected. The largest bookmark is a `Table` with column definitions.
const BOOKMARK_BYTES_MAX: usize = 16 * 1024;

type Tickets = Mutex<Vec<Ticket>>;

/// What a streaming list holds as a list. Dropping it releases the permits as well.
#[derive(Debug, Default)]
pub(super) struct ListPermits(Arc<Tickets>);

impl ListPermits {
    pub(super) fn add(&self, ticket: Ticket) {
        self.0.lock().push(ticket);
    }

    pub(super) fn release_after(&self, response: Response<Body>) -> Response<Body> {
        if self.0.lock().is_empty() {
            return response;
        }
        // A task, because a body that nobody reads is not polled.
        let tickets = Arc::downgrade(&self.0);
        tokio::spawn(async move {
            tokio::time::sleep(LIST_TIMEOUT).await;
            release(&tickets);
        });
        let framing = Framing::of(response.headers());
        let Some(framing) = framing.filter(|_| response.status() == StatusCode::OK) else {
            return response;
        };
        response.map(|inner| {
            Body::boxed(StreamingList {
                inner,
                scanner: Some(Scanner::new(framing)),
                tickets: Arc::downgrade(&self.0),
            })
        })
    }
}

fn release(tickets: &Weak<Tickets>) {
    if let Some(tickets) = tickets.upgrade() {
        let released = std::mem::take(&mut *tickets.lock());
        drop(released);
    }
}

struct StreamingList {
    inner: Body,
    /// `None` after the bookmark.
    scanner: Option<Scanner>,
    tickets: Weak<Tickets>,
}

impl HttpBody for StreamingList {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.inner).poll_frame(cx));
        if let (Some(scanner), Some(Ok(frame))) = (&mut this.scanner, &frame)
            && frame.data_ref().is_some_and(|data| scanner.finds_end(data))
        {
            this.scanner = None;
            release(&this.tickets);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[derive(Clone, Copy, Debug)]
enum Framing {
    /// JSON: a newline ends each event.
    Lines,
    /// Protobuf: a big-endian length of four bytes precedes each event.
    Lengths,
}

impl Framing {
    fn of(headers: &HeaderMap) -> Option<Self> {
        if headers.contains_key(CONTENT_ENCODING) {
            return None;
        }
        let content_type = headers.get(CONTENT_TYPE)?.to_str().ok()?;
        match content_type.split(';').next()?.trim() {
            "application/json" => Some(Framing::Lines),
            "application/vnd.kubernetes.protobuf" => Some(Framing::Lengths),
            _ => None,
        }
    }
}

/// Looks for the final bookmark in a stream that arrives in arbitrary chunks.
pub(crate) struct Scanner {
    framing: Framing,
    /// The start of the current event, including its length prefix.
    event: Vec<u8>,
    /// Bytes of the current event so far, including those that `event` had no capacity for.
    seen: usize,
}

impl Scanner {
    /// For a response with these headers; `None` if its events cannot be told apart.
    pub(crate) fn of(headers: &HeaderMap) -> Option<Self> {
        Framing::of(headers).map(Scanner::new)
    }

    fn new(framing: Framing) -> Self {
        Scanner {
            framing,
            event: Vec::new(),
            seen: 0,
        }
    }

    pub(crate) fn finds_end(&mut self, mut chunk: &[u8]) -> bool {
        while !chunk.is_empty() {
            let wanted = match self.framing {
                Framing::Lines => memchr(b'\n', chunk).map_or(chunk.len(), |at| at + 1),
                Framing::Lengths => self.framed_length() - self.seen,
            };
            let (part, rest) = chunk.split_at(wanted.min(chunk.len()));
            chunk = rest;
            self.seen = self.seen.saturating_add(part.len());
            if self.seen <= BOOKMARK_BYTES_MAX {
                self.event.extend_from_slice(part);
            }
            let is_complete = match self.framing {
                Framing::Lines => part.ends_with(b"\n"),
                Framing::Lengths => self.seen == self.framed_length(),
            };
            if is_complete {
                if self.seen <= BOOKMARK_BYTES_MAX && self.is_end_bookmark() {
                    return true;
                }
                self.event.clear();
                self.seen = 0;
            }
        }
        false
    }

    /// The length of the current protobuf event with its prefix; that of the prefix until it is read.
    fn framed_length(&self) -> usize {
        let length = self
            .event
            .first_chunk()
            .copied()
            .map_or(0, u32::from_be_bytes);
        usize::try_from(length).map_or(usize::MAX, |length| length.saturating_add(4))
    }

    fn is_end_bookmark(&self) -> bool {
        #[derive(Deserialize)]
        struct Event<'a> {
            r#type: &'a str,
        }
        if memmem::find(&self.event, END_ANNOTATION).is_none() {
            return false;
        }
        match self.framing {
            Framing::Lines => serde_json::from_slice::<Event<'_>>(&self.event)
                .is_ok_and(|event| event.r#type == "BOOKMARK"),
            Framing::Lengths => self
                .event
                .get(4..)
                .is_some_and(|event| event.starts_with(PROTOBUF_BOOKMARK)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(framing: Framing, kind: &str, object: &str) -> Vec<u8> {
        match framing {
            Framing::Lines => format!("{{\"type\":\"{kind}\",\"object\":{object}}}\n").into_bytes(),
            Framing::Lengths => {
                let header = [0x0a, u8::try_from(kind.len()).unwrap()];
                let event = [&header, kind.as_bytes(), object.as_bytes()].concat();
                let length = u32::try_from(event.len()).unwrap().to_be_bytes();
                [&length[..], &event].concat()
            }
        }
    }

    #[test]
    fn only_the_annotated_bookmark_ends_the_list_however_the_stream_is_chunked() {
        let annotated = r#"{"type":"BOOKMARK","annotations":{"k8s.io/initial-events-end":"true"}}"#;
        let large = format!("\"{}\"", "x".repeat(2 * BOOKMARK_BYTES_MAX));
        for framing in [Framing::Lines, Framing::Lengths] {
            let list = [
                event(framing, "ADDED", annotated),
                event(framing, "ADDED", &large),
                event(framing, "BOOKMARK", "{}"),
                event(framing, "BOOKMARK", annotated),
            ]
            .concat();
            let stream = [list.clone(), event(framing, "ADDED", &large)].concat();
            for size in [1, 2, 3, 5, 100, BOOKMARK_BYTES_MAX, stream.len()] {
                let mut scanner = Scanner::new(framing);
                let found = stream.chunks(size).position(|it| scanner.finds_end(it));
                assert_eq!(found, Some((list.len() - 1) / size), "{framing:?} {size}");
            }
        }
    }
}
