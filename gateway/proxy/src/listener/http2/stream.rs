//! The task of one HTTP/2 stream, which resets the stream when the client stops reading.
//!
//! A response holds its rate-limit permit and an upstream stream until it is read. hyper does not poll
//! a body while the client's window is closed, so the body only records its progress, and the task
//! around hyper's future holds the timer.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body::{Body as HttpBody, Frame, SizeHint};
use sluice_core::body::{Body, BodyError, NoWriteTimeout};
use tokio::time::{Instant, Sleep};

use super::SEND_BUFFER_BYTES;
use super::service::HeaderCharge;
use crate::backpressure::SpaceWaiter;
use crate::listener::paced::Paced;

/// Reading less than this within the timeout counts as not reading: about 300 bytes a second.
const PROGRESS_BYTES_MIN: usize = 16 * 1024;

tokio::task_local! {
    static PROGRESS: Cell<Progress>;
}

#[derive(Clone, Copy, Default)]
struct Progress {
    /// hyper has taken a frame and there is no space for the next one yet.
    is_blocked: bool,
    blocked_since: Option<Instant>,
    bytes_since: usize,
}

/// Spawns the tasks of streams.
#[derive(Clone)]
pub(super) struct StreamExecutor {
    pub(super) unread_timeout: Duration,
}

impl<F: Future<Output = ()> + Send + Unpin + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, mut stream: F) {
        let timeout = self.unread_timeout;
        let mut timer = None;
        // An async block would hold the stream twice: as it was captured, and pinned.
        let serving = poll_fn(move |cx| match Pin::new(&mut stream).poll(cx) {
            Poll::Ready(()) => Poll::Ready(()),
            Poll::Pending => poll_unread(&mut timer, timeout, cx),
        });
        tokio::spawn(PROGRESS.scope(Cell::default(), serving));
    }
}

/// Ready when the client has not read for `timeout`.
fn poll_unread(
    timer: &mut Option<Pin<Box<Sleep>>>,
    timeout: Duration,
    cx: &mut Context<'_>,
) -> Poll<()> {
    let mut progress = PROGRESS.with(Cell::get);
    if !progress.is_blocked {
        return Poll::Pending;
    }
    let deadline = *progress.blocked_since.get_or_insert_with(Instant::now) + timeout;
    PROGRESS.with(|cell| cell.set(progress));
    let timer = timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
    // The timer moves only after it has fired, not with every frame.
    loop {
        ready!(timer.as_mut().poll(cx));
        if timer.deadline() >= deadline {
            tracing::debug!("reset a stream whose response was not read");
            return Poll::Ready(());
        }
        timer.as_mut().reset(deadline);
    }
}

/// A response body that records its progress. A long one may pause while the socket is full.
pub(super) struct ResponseBody {
    body: Paced,
    /// Its client may pause for as long as it likes, as a pager on a log does.
    has_no_write_timeout: bool,
    sent_bytes: usize,
    space: SpaceWaiter,
    _charge: Option<HeaderCharge>,
}

impl ResponseBody {
    pub(super) fn wrap(
        response: Response<Body>,
        space: SpaceWaiter,
        charge: Option<HeaderCharge>,
    ) -> Response<Self> {
        let has_no_write_timeout = response.extensions().get::<NoWriteTimeout>().is_some();
        response.map(|body| ResponseBody {
            body: Paced::new(body),
            has_no_write_timeout,
            sent_bytes: 0,
            space,
            _charge: charge,
        })
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.has_no_write_timeout {
            return Pin::new(&mut self.body).poll_frame(cx);
        }
        let before = PROGRESS.with(Cell::get);
        // Only directly after a frame, so that the timeout for unread responses covers the wait.
        if before.is_blocked && self.sent_bytes > SEND_BUFFER_BYTES {
            ready!(self.space.poll(cx));
        }
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        let mut progress = Progress::default();
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            if before.bytes_since < PROGRESS_BYTES_MIN {
                progress = before;
            }
            progress.is_blocked = true;
            let bytes = frame.data_ref().map_or(0, Bytes::len);
            progress.bytes_since += bytes;
            self.sent_bytes = self.sent_bytes.saturating_add(bytes);
        }
        PROGRESS.with(|cell| cell.set(progress));
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::task::Waker;

    use super::*;
    use crate::backpressure::Backpressure;

    #[test]
    fn only_a_long_response_pauses_for_a_full_socket_and_counts_as_unread() {
        for (bytes, pauses) in [(SEND_BUFFER_BYTES, false), (SEND_BUFFER_BYTES + 1, true)] {
            let socket = Arc::new(Backpressure::default());
            socket.set_full(true);
            let response = Response::new(Body::from(Bytes::from(vec![0; bytes])));
            let space = SpaceWaiter::new(Arc::clone(&socket));
            let mut body = ResponseBody::wrap(response, space, None).into_body();
            let mut poll =
                || Pin::new(&mut body).poll_frame(&mut Context::from_waker(Waker::noop()));
            PROGRESS.sync_scope(Cell::default(), || {
                assert!(matches!(poll(), Poll::Ready(Some(Ok(_)))));
                assert_eq!(poll().is_pending(), pauses);
                assert_eq!(PROGRESS.get().get().is_blocked, pauses);
                socket.set_full(false);
                assert!(matches!(poll(), Poll::Ready(None)));
            });
        }
    }
}
