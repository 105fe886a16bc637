//! Finds the event that ends the initial events of a watch.
//!
//! That is a bookmark in a streaming list, and otherwise the first event that adds no object. The
//! response is split into events, so that an object which merely contains the text of such an event
//! does not end the list early.

use http::HeaderMap;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use memchr::{memchr, memmem};
use serde::Deserialize;

const END_ANNOTATION: &[u8] = b"k8s.io/initial-events-end";

/// Field 1 of a protobuf `WatchEvent`.
const PROTOBUF_BOOKMARK: &[u8] = b"\x0a\x08BOOKMARK";

const PROTOBUF_ADDED: &[u8] = b"\x0a\x05ADDED";

/// An apiserver writes the type first, and never indents an event.
const JSON_ADDED: &[u8] = br#"{"type":"ADDED""#;

/// Only the start of a larger event is inspected. The largest bookmark is a `Table` with column definitions.
const BOOKMARK_BYTES_MAX: usize = 16 * 1024;

#[derive(Clone, Copy, Debug)]
enum Framing {
    /// JSON: a newline ends each event.
    Lines,
    /// Protobuf: a big-endian length of four bytes precedes each event.
    Lengths,
}

#[derive(Clone, Copy, Debug)]
enum End {
    Bookmark,
    OtherThanAdded,
}

/// Looks for the end of the initial events in a stream that arrives in arbitrary chunks.
pub(crate) struct Scanner {
    framing: Framing,
    end: End,
    /// The start of the current event, including its length prefix.
    event: Vec<u8>,
    /// Bytes of the current event so far, including those that `event` had no capacity for.
    seen: usize,
}

impl Scanner {
    /// For a response with these headers; `None` if its events cannot be told apart.
    pub(crate) fn of(headers: &HeaderMap) -> Option<Self> {
        if headers.contains_key(CONTENT_ENCODING) {
            return None;
        }
        let content_type = headers.get(CONTENT_TYPE)?.to_str().ok()?;
        match content_type.split(';').next()?.trim() {
            "application/json" => Some(Scanner::new(Framing::Lines)),
            "application/vnd.kubernetes.protobuf" => Some(Scanner::new(Framing::Lengths)),
            _ => None,
        }
    }

    /// Makes it look for the first event that is not `ADDED`, in a watch without the final bookmark.
    pub(super) fn unmarked(self) -> Self {
        Scanner {
            end: End::OtherThanAdded,
            ..self
        }
    }

    fn new(framing: Framing) -> Self {
        Scanner {
            framing,
            end: End::Bookmark,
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
            let room = BOOKMARK_BYTES_MAX - self.event.len();
            self.event
                .extend_from_slice(part.get(..room).unwrap_or(part));
            let is_complete = match self.framing {
                Framing::Lines => part.ends_with(b"\n"),
                Framing::Lengths => self.seen == self.framed_length(),
            };
            if is_complete {
                if self.is_end() {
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

    fn is_end(&self) -> bool {
        match (self.end, self.framing) {
            (End::Bookmark, _) => self.seen <= BOOKMARK_BYTES_MAX && self.is_end_bookmark(),
            (End::OtherThanAdded, Framing::Lines) => !self.event.starts_with(JSON_ADDED),
            (End::OtherThanAdded, Framing::Lengths) => !self.is_protobuf_of(PROTOBUF_ADDED),
        }
    }

    fn is_protobuf_of(&self, kind: &[u8]) -> bool {
        let event = self.event.get(4..);
        event.is_some_and(|it| it.starts_with(kind))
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
            Framing::Lengths => self.is_protobuf_of(PROTOBUF_BOOKMARK),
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

    #[test]
    fn an_unmarked_list_ends_with_the_first_event_that_adds_nothing() {
        let large = format!("\"{}\"", "x".repeat(2 * BOOKMARK_BYTES_MAX));
        for framing in [Framing::Lines, Framing::Lengths] {
            let list = [
                event(framing, "ADDED", r#"{"type":"MODIFIED"}"#),
                event(framing, "ADDED", &large),
                event(framing, "MODIFIED", &large),
            ]
            .concat();
            let stream = [list.clone(), event(framing, "ADDED", "{}")].concat();
            for size in [1, 3, 100, BOOKMARK_BYTES_MAX, stream.len()] {
                let mut scanner = Scanner::new(framing).unmarked();
                let found = stream.chunks(size).position(|it| scanner.finds_end(it));
                assert_eq!(found, Some((list.len() - 1) / size), "{framing:?} {size}");
            }
        }
    }
}
