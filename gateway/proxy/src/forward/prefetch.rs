//! Prefetches the start of a response body before the headers go to the client.
//!
//! A killed apiserver has often sent headers without a body. While the client has seen nothing, a
//! read can be retried and a write can get a proper error. So the headers wait for the first data,
//! and a small response for its whole body. Headers alone are useless to a client, so the complete
//! response arrives no later.
//!
//! Bounds: [`PREFETCH_BYTES_MAX`], [`FIRST_DATA_TIMEOUT`] and [`REST_TIMEOUT`]; at any of them,
//! what has arrived is passed on. A body of one frame needs no allocation.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body::Body as _;
use hyper::body::Incoming;

/// Objects are a few KiB. Longer bodies are not awaited, nor buffered for a client that does not
/// read.
const PREFETCH_BYTES_MAX: usize = 16 * 1024;

/// kube-apiserver sends its headers with the first data, so a longer pause is intentional.
const FIRST_DATA_TIMEOUT: Duration = Duration::from_secs(5);

/// The rest of a small response is already in transit, and a trickle must not be delayed for long.
const REST_TIMEOUT: Duration = Duration::from_secs(1);

/// Data that has arrived and has not been passed on.
#[derive(Debug, Default)]
pub(super) struct Prefetched {
    first: Option<Bytes>,
    more: VecDeque<Bytes>,
    trailers: Option<Box<HeaderMap>>,
    bytes: usize,
    /// The upstream body has ended.
    is_finished: bool,
}

/// A response body, of which a part may be prefetched.
#[derive(Debug)]
pub(super) struct UpstreamBody {
    pub(super) incoming: Incoming,
    pub(super) prefetched: Prefetched,
}

impl UpstreamBody {
    /// Prefetches nothing.
    pub(super) fn streaming(incoming: Incoming) -> Self {
        UpstreamBody {
            incoming,
            prefetched: Prefetched::default(),
        }
    }

    /// Waits for the start of the body.
    ///
    /// # Errors
    /// The body broke before any of it was passed on.
    pub(super) async fn prefetch(incoming: Incoming) -> Result<Self, hyper::Error> {
        let mut upstream = UpstreamBody::streaming(incoming);
        let has_begun = |upstream: &UpstreamBody| upstream.prefetched.bytes > 0;
        // Usually the whole body is already there, and no timer is needed.
        let done =
            std::future::poll_fn(|cx| Poll::Ready(upstream.poll_prefetch(cx, |_| false))).await;
        if let Poll::Ready(done) = done {
            return done.map(|()| upstream);
        }
        let first = std::future::poll_fn(|cx| upstream.poll_prefetch(cx, has_begun));
        if let Ok(first) = tokio::time::timeout(FIRST_DATA_TIMEOUT, first).await {
            first?;
            let rest = std::future::poll_fn(|cx| upstream.poll_prefetch(cx, |_| false));
            if let Ok(rest) = tokio::time::timeout(REST_TIMEOUT, rest).await {
                rest?;
            }
        }
        Ok(upstream)
    }

    /// Ready when the body is complete, the byte limit is reached, or `is_enough`.
    fn poll_prefetch(
        &mut self,
        cx: &mut Context<'_>,
        is_enough: impl Fn(&UpstreamBody) -> bool,
    ) -> Poll<Result<(), hyper::Error>> {
        loop {
            let is_all = self.prefetched.is_finished || self.incoming.is_end_stream();
            let is_full = self.prefetched.bytes >= PREFETCH_BYTES_MAX;
            if is_all || is_full || self.is_complete() || is_enough(self) {
                return Poll::Ready(Ok(()));
            }
            match ready!(Pin::new(&mut self.incoming).poll_frame(cx)) {
                None => self.prefetched.is_finished = true,
                Some(Err(error)) => return Poll::Ready(Err(error)),
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.prefetched.push(data),
                    Err(frame) => {
                        self.prefetched.trailers = frame.into_trailers().ok().map(Box::new);
                        self.prefetched.is_finished = true;
                    }
                },
            }
        }
    }

    /// Whether all bytes of `Content-Length` have arrived, so that a later error loses nothing.
    pub(super) fn is_complete(&self) -> bool {
        self.incoming.size_hint().exact() == Some(0)
    }

    /// Whether nothing more will come from the upstream.
    pub(super) fn is_finished(&self) -> bool {
        self.prefetched.is_finished || self.incoming.is_end_stream()
    }

    /// Whether everything has been passed on.
    pub(super) fn is_drained(&self) -> bool {
        self.is_finished() && self.prefetched.first.is_none() && self.prefetched.trailers.is_none()
    }
}

impl Prefetched {
    fn push(&mut self, data: Bytes) {
        if data.is_empty() {
            return;
        }
        self.bytes += data.len();
        match self.first {
            None => self.first = Some(data),
            Some(_) => self.more.push_back(data),
        }
    }

    /// The next prefetched data.
    pub(super) fn pop(&mut self) -> Option<Bytes> {
        let next = std::mem::replace(&mut self.first, self.more.pop_front())?;
        self.bytes -= next.len();
        Some(next)
    }

    /// The trailers, once all data has been taken.
    pub(super) fn trailers(&mut self) -> Option<HeaderMap> {
        self.trailers.take().map(|trailers| *trailers)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}
