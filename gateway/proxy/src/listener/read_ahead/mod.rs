//! Reads an HTTP/2 request body while its request waits, here or at an apiserver.
//!
//! Unread data takes up its connection's window, and eight unread bodies would stop all writes of
//! that client. hyper can neither widen the window after authentication, nor return data to it
//! without reading. So a task reads ahead, and charges the backlog to the request's [`Upload`].
//! Each frame is available to the consumer at once.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt as _;
use sluice_core::body::{Body, BodyError};
use sluice_core::runtime::memory::Upload;
use tokio::sync::{Semaphore, mpsc};

/// The backlog of a write. It holds any body that an apiserver accepts.
const BACKLOG_BYTES: usize = 4 << 20;

/// The backlog of a stream to a pod, which has no size limit and keeps the pod's pace.
const STREAM_BACKLOG_BYTES: usize = 256 * 1024;

/// How long a full backlog may hold up its connection: a fifth of the timeout of a Lease renewal.
const STALL: Duration = Duration::from_secs(1);

/// How long the rest of an unwanted body is discarded, so that its client closes the stream. h2
/// remembers only 50 streams that it has reset, and closes the connection after 1,024 frames for others.
const LINGER: Duration = Duration::from_secs(1);

/// The overhead of holding a frame, however small it is.
const FRAME_BYTES_MIN: usize = 96;

/// A request extension: permits for the bodies that its connection's window can leave unread.
#[derive(Clone)]
pub(super) struct UnreadBodies(pub(super) Arc<Semaphore>);

/// The data of one frame.
struct Chunk {
    data: Bytes,
    /// Whether the body ends with it.
    is_last: bool,
}

type Part = Result<Chunk, BodyError>;

struct Backlog {
    upload: Arc<Upload>,
    /// The bytes that may still be read ahead.
    room: Semaphore,
}

/// Starts reading ahead, unless the request has a connection to itself.
pub fn read_ahead(request: &mut Request<Body>, upload: Arc<Upload>, is_stream: bool) {
    let Some(UnreadBodies(unread)) = request.extensions_mut().remove() else {
        return;
    };
    let bytes = if is_stream {
        STREAM_BACKLOG_BYTES
    } else {
        BACKLOG_BYTES
    };
    let room = Semaphore::new(bytes);
    let backlog = Arc::new(Backlog { upload, room });
    let (sender, parts) = mpsc::unbounded_channel();
    let body = std::mem::take(request.body_mut());
    let left = body.size_hint().exact();
    tokio::spawn(Arc::clone(&backlog).read(body, sender, unread));
    *request.body_mut() = Body::boxed(ReadAhead {
        parts,
        backlog,
        left,
        has_ended: false,
    });
}

impl Backlog {
    async fn read(
        self: Arc<Self>,
        mut body: Body,
        parts: mpsc::UnboundedSender<Part>,
        unread: Arc<Semaphore>,
    ) {
        tokio::select! {
            biased;
            () = parts.closed() => {}
            () = self.fill(&mut body, &parts, &unread) => {}
        }
        drop((self, parts));
        let discarding = async { while let Some(Ok(_)) = body.frame().await {} };
        let _ = tokio::time::timeout(LINGER, discarding).await;
    }

    async fn fill(&self, body: &mut Body, parts: &mpsc::UnboundedSender<Part>, unread: &Semaphore) {
        loop {
            let (data, is_last) = match body.frame().await {
                Some(Ok(frame)) => (frame.into_data().unwrap_or_default(), body.is_end_stream()),
                Some(Err(error)) => return drop(parts.send(Err(error))),
                None => (Bytes::new(), true),
            };
            let bytes = data.len().max(FRAME_BYTES_MIN);
            self.upload.hold(bytes);
            let chunk = Chunk { data, is_last };
            if self.upload.is_rejected() || parts.send(Ok(chunk)).is_err() || is_last {
                return;
            }
            self.take_room(bytes, unread).await;
        }
    }

    /// Waits for the consumer. If that stalls and the connection cannot afford another unread body,
    /// the backlog grows instead, until the upload is rejected.
    async fn take_room(&self, bytes: usize, unread: &Semaphore) {
        let take = || {
            self.room
                .acquire_many(u32::try_from(bytes).unwrap_or(u32::MAX))
        };
        let mut room = tokio::time::timeout(STALL, take()).await;
        if room.is_err() {
            let permit = unread.try_acquire();
            if permit.is_err() {
                self.room.add_permits(BACKLOG_BYTES);
            }
            room = Ok(take().await);
        }
        if let Ok(Ok(room)) = room {
            room.forget();
        }
    }
}

struct ReadAhead {
    parts: mpsc::UnboundedReceiver<Part>,
    backlog: Arc<Backlog>,
    /// What remains of `Content-Length`.
    left: Option<u64>,
    has_ended: bool,
}

impl HttpBody for ReadAhead {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let part = ready!(self.parts.poll_recv(cx));
        let Chunk { data, is_last } =
            part.unwrap_or(Err(BodyError::Cut("too many bodies wait")))?;
        let bytes = data.len().max(FRAME_BYTES_MIN);
        self.backlog.upload.release(bytes);
        self.backlog.room.add_permits(bytes);
        self.left = self.left.map(|it| it.saturating_sub(data.len() as u64));
        self.has_ended = is_last;
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }

    fn size_hint(&self) -> SizeHint {
        self.left
            .map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

#[cfg(test)]
mod tests;
