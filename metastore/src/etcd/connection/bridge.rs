//! Passes calls that the fast path does not handle to the router, and streams their responses back.
//!
//! Bytes already read from a request are replayed first, so tonic sees an unusual call exactly as
//! the client sent it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, Response, header};
use http_body::{Body as _, Frame};
use http_body_util::BodyExt as _;
use tonic::Code;
use tower::Service as _;

use super::reading::Share;
use super::reply::{self, Caller};
use crate::etcd::admission::SMALL_RESPONSE_BYTES;
use crate::etcd::shared::Shared;
use crate::etcd::{errors, session};

/// A request body for the router. tonic buffers each message until it is complete, so incomplete
/// messages count against the same budget as on the fast path.
pub(super) struct Received {
    /// Bytes that the fast path has already read.
    ahead: Bytes,
    stream: RecvStream,
    partial: Partial,
    share: Share,
    is_data_over: bool,
}

impl Received {
    pub(super) fn new(ahead: Bytes, stream: RecvStream, share: Share) -> Self {
        Received {
            ahead,
            stream,
            partial: Partial::default(),
            share,
            is_data_over: false,
        }
    }

    fn forward_chunk(&mut self, piece: Bytes) -> Result<Frame<Bytes>, BodyError> {
        self.partial.pass(&piece);
        if self.share.hold(self.partial.received) {
            Ok(Frame::data(piece))
        } else {
            Err(errors::too_many_requests().into())
        }
    }
}

/// A body error. tonic passes a `Status` on to the client unchanged.
type BodyError = Box<dyn std::error::Error + Send + Sync>;

/// Tracks how many bytes of an incomplete message have been passed on.
#[derive(Default)]
struct Partial {
    frame_header: [u8; reply::GRPC_HEADER_BYTES],
    received: usize,
}

impl Partial {
    fn pass(&mut self, piece: &[u8]) {
        let mut left = piece;
        while let Some(byte) = left.first() {
            if let Some(place) = self.frame_header.get_mut(self.received) {
                *place = *byte;
                self.received += 1;
                left = left.get(1..).unwrap_or_default();
            } else {
                let missing = self.length().saturating_sub(self.received);
                let step = missing.min(left.len());
                self.received += step;
                left = left.get(step..).unwrap_or_default();
            }
            if self.received >= self.length() && self.received >= self.frame_header.len() {
                self.received = 0;
            }
        }
    }

    /// The length of the whole frame, valid once its header is complete.
    fn length(&self) -> usize {
        let [_, length @ ..] = self.frame_header;
        let length = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
        length.saturating_add(self.frame_header.len())
    }
}

/// Polls the next chunk of a body, and releases its flow-control window.
pub(super) fn poll_data(
    stream: &mut RecvStream,
    cx: &mut Context<'_>,
) -> Poll<Option<Result<Bytes, h2::Error>>> {
    let data = ready!(stream.poll_data(cx));
    if let Some(Ok(data)) = &data {
        // This fails if the stream was reset, which the next poll reports.
        let _reset = stream.flow_control().release_capacity(data.len());
    }
    Poll::Ready(data)
}

impl http_body::Body for Received {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = &mut *self;
        if !this.ahead.is_empty() {
            let piece = std::mem::take(&mut this.ahead);
            return Poll::Ready(Some(this.forward_chunk(piece)));
        }
        if !this.is_data_over {
            if let Some(data) = ready!(poll_data(&mut this.stream, cx)) {
                let frame = data.map_err(BodyError::from);
                return Poll::Ready(Some(frame.and_then(|piece| this.forward_chunk(piece))));
            }
            this.is_data_over = true;
        }
        let trailers = ready!(this.stream.poll_trailers(cx)).transpose();
        let read = |trailers: Result<HeaderMap, h2::Error>| {
            trailers.map(Frame::trailers).map_err(BodyError::from)
        };
        Poll::Ready(trailers.map(read))
    }

    fn is_end_stream(&self) -> bool {
        self.ahead.is_empty() && self.stream.is_end_stream()
    }
}

/// Calls the router and sends its response, unless the client resets the stream first.
pub(super) async fn pass(
    shared: Arc<Shared>,
    mut routes: axum::Router,
    parts: Parts,
    body: Received,
    mut caller: Caller,
) {
    let request = Request::from_parts(parts, Body::new(body));
    let answer = tokio::select! {
        biased;
        // Check for a reset first, since the response is then useless.
        _reset = std::future::poll_fn(|cx| caller.respond.poll_reset(cx)) => return,
        answer = routes.call(request) => answer,
    };
    let Ok(answer) = answer;
    let (mut parts, body) = answer.into_parts();
    if let Some(code) = session::code_of(&parts.headers) {
        caller.ended(code);
    }
    let is_over = body.is_end_stream();
    if !is_over {
        set_content_length(&mut parts.headers, &body);
    }
    let headers = Response::from_parts(parts, ());
    match caller.respond.send_response(headers, is_over) {
        Ok(mut stream) if !is_over => {
            if let Err(error) = pump(&shared, body, &mut stream, &mut caller).await {
                tracing::trace!(%error, "a call ended before its response");
            }
        }
        Ok(_) => {}
        Err(error) => tracing::trace!(%error, "a call ended without a response"),
    }
}

fn set_content_length(headers: &mut HeaderMap, body: &Body) {
    if let Some(length) = body.size_hint().exact() {
        headers
            .entry(header::CONTENT_LENGTH)
            .or_insert_with(|| HeaderValue::from(length));
    }
}

/// Sends a body as fast as the client reads it. A body error resets the stream.
async fn pump(
    shared: &Shared,
    mut body: Body,
    stream: &mut SendStream<Bytes>,
    caller: &mut Caller,
) -> Result<(), h2::Error> {
    loop {
        let frame = tokio::select! {
            biased;
            // Check for a reset first, to avoid producing data that nobody reads.
            reset = std::future::poll_fn(|cx| stream.poll_reset(cx)) => return Err(reset?.into()),
            frame = body.frame() => frame,
        };
        let Some(frame) = frame else {
            return stream.send_data(Bytes::new(), true);
        };
        let Ok(frame) = frame else {
            caller.ended(Code::Internal);
            stream.send_reset(Reason::INTERNAL_ERROR);
            return Ok(());
        };
        match frame.into_data() {
            Ok(data) if data.len() > SMALL_RESPONSE_BYTES => {
                if !reply::send_in_chunks(stream, data, &shared.response_budget).await? {
                    stream.send_reset(Reason::CANCEL);
                    return Ok(());
                }
                if body.is_end_stream() {
                    return stream.send_data(Bytes::new(), true);
                }
            }
            Ok(data) => send_piece(stream, data, body.is_end_stream()).await?,
            Err(frame) => {
                if let Ok(trailers) = frame.into_trailers() {
                    caller.ended(session::code_of(&trailers).unwrap_or(Code::Unknown));
                    return stream.send_trailers(trailers);
                }
            }
        }
        if body.is_end_stream() {
            return Ok(());
        }
    }
}

/// Sends one chunk once the stream has capacity.
pub(super) async fn send_piece(
    stream: &mut SendStream<Bytes>,
    data: Bytes,
    is_last: bool,
) -> Result<(), h2::Error> {
    if !data.is_empty() {
        stream.reserve_capacity(data.len());
        while stream.capacity() == 0 {
            match std::future::poll_fn(|cx| stream.poll_capacity(cx)).await {
                Some(granted) => drop(granted?),
                // The stream was reset, or the connection closed.
                None => return Err(Reason::CANCEL.into()),
            }
        }
    }
    stream.send_data(data, is_last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_incomplete_messages_are_counted() {
        let frame = |length: u32| {
            let mut frame = vec![0];
            frame.extend(length.to_be_bytes());
            frame.extend(vec![7; usize::try_from(length).unwrap()]);
            frame
        };
        let stream: Vec<u8> = [0, 1, 300, 0, 5].into_iter().flat_map(frame).collect();
        let ends: Vec<usize> = [5, 6, 305, 5, 10]
            .iter()
            .scan(0, |sum, length| {
                *sum += length;
                Some(*sum)
            })
            .collect();
        for size in [1, 2, 3, 7, 100, stream.len()] {
            let mut partial = Partial::default();
            let mut passed = 0;
            for piece in stream.chunks(size) {
                partial.pass(piece);
                passed += piece.len();
                let whole = ends.iter().rev().find(|end| **end <= passed);
                let received = passed - whole.copied().unwrap_or(0);
                assert_eq!(
                    partial.received, received,
                    "after {passed} in pieces of {size}"
                );
            }
        }
    }
}
