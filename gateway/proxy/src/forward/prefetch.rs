//! The beginning of an answer, held back until the answer is sure to be one.
//!
//! An apiserver that is killed has often sent a head whose content never comes. While nothing of
//! the answer has reached the client, a read can be had elsewhere and a write can be told what
//! happened; so a head waits for its first content, and a small answer for all of it. A client can
//! do nothing with a head alone: nobody waits longer for a whole answer. Bounds: [`PREFETCH_BYTES_MAX`] bytes,
//! [`FIRST_DATA_TIMEOUT`] for the first content and [`REST_TIMEOUT`] for what follows it;
//! whatever is there then is passed on. An answer in one frame needs no allocation. It knows
//! nothing of retries.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body::Body as _;
use hyper::body::Incoming;

/// Objects are a few KiB. What is longer is not waited for, nor kept for a client that does not read.
const PREFETCH_BYTES_MAX: usize = 16 * 1024;

/// A kube-apiserver writes its head with the first content; a pause of this length is its way.
const FIRST_DATA_TIMEOUT: Duration = Duration::from_secs(5);

/// What follows of a small answer is on its way already; a trickle must not be held up for long.
const REST_TIMEOUT: Duration = Duration::from_secs(1);

/// Content that has come and was not handed on yet.
#[derive(Debug, Default)]
pub(super) struct Prefetched {
    first: Option<Bytes>,
    more: VecDeque<Bytes>,
    trailers: Option<Box<HeaderMap>>,
    bytes: usize,
    /// Nothing more will come.
    is_finished: bool,
}

/// An answer's content, part of it at hand.
#[derive(Debug)]
pub(super) struct UpstreamBody {
    pub(super) incoming: Incoming,
    pub(super) prefetched: Prefetched,
}

impl UpstreamBody {
    /// Takes the content as it comes.
    pub(super) fn streaming(incoming: Incoming) -> Self {
        UpstreamBody {
            incoming,
            prefetched: Prefetched::default(),
        }
    }

    /// Waits for the beginning.
    ///
    /// # Errors
    /// The content broke; nothing of it has been handed on.
    pub(super) async fn prefetch(incoming: Incoming) -> Result<Self, hyper::Error> {
        let mut upstream = UpstreamBody::streaming(incoming);
        let has_begun = |upstream: &UpstreamBody| upstream.prefetched.bytes > 0;
        // Nearly always all of it is there already, and no timer is set.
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

    /// Ready when all is there, too much is there, or `is_enough`.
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

    /// Whether as much has come as the head has said; a break after that takes nothing away.
    pub(super) fn is_complete(&self) -> bool {
        self.incoming.size_hint().exact() == Some(0)
    }

    /// Whether nothing more will come from the upstream.
    pub(super) fn is_finished(&self) -> bool {
        self.prefetched.is_finished || self.incoming.is_end_stream()
    }

    /// Whether everything has been handed on.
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

    /// The next content at hand.
    pub(super) fn pop(&mut self) -> Option<Bytes> {
        let next = std::mem::replace(&mut self.first, self.more.pop_front())?;
        self.bytes -= next.len();
        Some(next)
    }

    /// The trailers, once all content is gone.
    pub(super) fn trailers(&mut self) -> Option<HeaderMap> {
        self.trailers.take().map(|trailers| *trailers)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}
