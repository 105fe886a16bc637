//! Reads the single message of a fast-path call.
//!
//! Almost every body arrives with its headers. The others are buffered, within a timeout and a
//! budget per connection and per listener.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use http::request::Parts;
use tokio::time::Sleep;

use super::bridge;
use super::reply::{self, Caller};
use super::unary::Call;
use crate::etcd::admission::Budget;
use crate::etcd::shared::Shared;

/// How reading a body ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Whole,
    /// The message declares this length, which exceeds the limit.
    TooLong(u32),
    /// The body is longer than any single message may be.
    TooMuch,
    /// The client reset the stream.
    Broken,
    /// The budget for incomplete bodies is used up.
    OverBudget,
    /// The body did not arrive in time.
    TimedOut,
}

/// A call whose body may not be complete yet.
pub(super) struct BodyReader {
    pub(super) call: Call,
    pub(super) parts: Parts,
    pub(super) body: RecvStream,
    pub(super) caller: Caller,
    read: Pieces,
    /// The size limit of a message.
    bytes_max: usize,
}

/// The body so far. Most arrive in one chunk, which is not copied.
#[derive(Default)]
struct Pieces {
    first: Bytes,
    rest: BytesMut,
}

impl Pieces {
    fn push(&mut self, piece: Bytes) {
        if self.first.is_empty() {
            self.first = piece;
            return;
        }
        if self.rest.is_empty() {
            self.rest.extend_from_slice(&self.first);
        }
        self.rest.extend_from_slice(&piece);
    }

    fn len(&self) -> usize {
        self.first.len().max(self.rest.len())
    }

    /// The message's declared length, once its header has arrived.
    fn length(&self) -> Option<u32> {
        let longest = if self.rest.is_empty() {
            &self.first[..]
        } else {
            &self.rest[..]
        };
        let [_, length @ ..] = *longest.first_chunk::<{ reply::GRPC_HEADER_BYTES }>()?;
        Some(u32::from_be_bytes(length))
    }

    fn take(&mut self) -> Bytes {
        let first = std::mem::take(&mut self.first);
        if self.rest.is_empty() {
            return first;
        }
        self.rest.split().freeze()
    }
}

impl BodyReader {
    pub(super) fn new(
        call: Call,
        parts: Parts,
        body: RecvStream,
        caller: Caller,
        bytes_max: usize,
    ) -> Self {
        BodyReader {
            call,
            parts,
            body,
            caller,
            read: Pieces::default(),
            bytes_max,
        }
    }

    /// Reads what has arrived.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<End> {
        loop {
            if self.body.is_end_stream() {
                return Poll::Ready(End::Whole);
            }
            match ready!(bridge::poll_data(&mut self.body, cx)) {
                Some(Ok(piece)) => self.read.push(piece),
                Some(Err(_reset)) => return Poll::Ready(End::Broken),
                None => return Poll::Ready(End::Whole),
            }
            let length = self.read.length().unwrap_or(0);
            if usize::try_from(length).is_ok_and(|length| length > self.bytes_max) {
                return Poll::Ready(End::TooLong(length));
            }
            if self.read.len() > self.bytes_max.saturating_add(reply::GRPC_HEADER_BYTES) {
                return Poll::Ready(End::TooMuch);
            }
        }
    }

    /// Takes the bytes read so far.
    pub(super) fn take(&mut self) -> Bytes {
        self.read.take()
    }
}

/// An incomplete body's share of the connection's and the listener's budget, released on drop.
pub(super) struct Share {
    connection_budget: Arc<Budget>,
    shared: Arc<Shared>,
    bytes: usize,
}

impl Share {
    pub(super) fn new(connection_budget: &Arc<Budget>, shared: &Arc<Shared>) -> Self {
        Share {
            connection_budget: Arc::clone(connection_budget),
            shared: Arc::clone(shared),
            bytes: 0,
        }
    }

    /// Resizes the share to `bytes`, or returns `false` if that exceeds a budget.
    pub(super) fn hold(&mut self, bytes: usize) -> bool {
        let more = bytes.saturating_sub(self.bytes);
        let less = self.bytes.saturating_sub(bytes);
        if !self.connection_budget.take(more) {
            return false;
        }
        if !self.shared.bodies.take(more) {
            self.connection_budget.give(more);
            return false;
        }
        self.connection_budget.give(less);
        self.shared.bodies.give(less);
        self.bytes = bytes;
        true
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.connection_budget.give(self.bytes);
        self.shared.bodies.give(self.bytes);
    }
}

/// Reads a body that did not arrive with its headers.
pub(super) struct SlowBody {
    reading: Option<Box<BodyReader>>,
    share: Share,
    timer: Pin<Box<Sleep>>,
}

impl SlowBody {
    /// Fails after `timeout`.
    pub(super) fn new(reading: BodyReader, share: Share, timeout: Duration) -> Self {
        SlowBody {
            reading: Some(Box::new(reading)),
            share,
            timer: Box::pin(tokio::time::sleep(timeout)),
        }
    }
}

impl Future for SlowBody {
    type Output = Option<(BodyReader, End)>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        let Some(reading) = &mut this.reading else {
            return Poll::Ready(None);
        };
        let end = match reading.poll(cx) {
            Poll::Ready(end) => end,
            Poll::Pending if !this.share.hold(reading.read.len()) => End::OverBudget,
            Poll::Pending => {
                ready!(this.timer.as_mut().poll(cx));
                End::TimedOut
            }
        };
        Poll::Ready(this.reading.take().map(|reading| (*reading, end)))
    }
}
