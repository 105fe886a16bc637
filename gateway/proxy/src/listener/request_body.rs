//! A client's request body, with the checks that hyper leaves to its caller.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use http::Version;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use sluice_core::body::{Body, BodyError};

/// See the module.
pub(super) struct RequestBody {
    prefetched: BytesMut,
    prefetch_error: Option<BodyError>,
    rest: Body,
    is_http2: bool,
    /// Set once the whole body has been received.
    is_complete: Arc<AtomicBool>,
}

impl RequestBody {
    pub(super) fn new(incoming: Incoming, version: Version) -> Self {
        RequestBody {
            prefetched: BytesMut::new(),
            prefetch_error: None,
            rest: Body::from(incoming),
            is_http2: version == Version::HTTP_2,
            is_complete: Arc::default(),
        }
    }

    /// A flag that is set once the whole body has been received.
    pub(super) fn completion(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_complete)
    }

    /// Waits until `bytes` have arrived or the body has ended. Cancel-safe.
    pub(super) async fn prefetch(&mut self, bytes: usize) {
        while self.prefetched.len() < bytes && !self.rest.is_end_stream() {
            let frame = self.rest.frame().await;
            match self.check(frame) {
                Some(Ok(frame)) => {
                    let data = frame.into_data().unwrap_or_default();
                    self.prefetched.extend_from_slice(&data);
                }
                Some(Err(error)) => {
                    self.prefetch_error = Some(error);
                    return;
                }
                None => return,
            }
        }
    }

    fn check(
        &self,
        frame: Option<Result<Frame<Bytes>, BodyError>>,
    ) -> Option<Result<Frame<Bytes>, BodyError>> {
        let has_ended = self.rest.is_end_stream();
        if frame.is_none() && self.is_http2 && !has_ended {
            // hyper reports a reset with NO_ERROR as the end; half a body must not look whole.
            return Some(Err(BodyError::Reset(h2::Reason::NO_ERROR.into())));
        }
        if frame.is_none() || has_ended {
            self.is_complete.store(true, Ordering::Relaxed);
        }
        frame
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if !self.prefetched.is_empty() {
            let data = std::mem::take(&mut self.prefetched).freeze();
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        if let Some(error) = self.prefetch_error.take() {
            return Poll::Ready(Some(Err(error)));
        }
        let frame = ready!(Pin::new(&mut self.rest).poll_frame(cx));
        Poll::Ready(self.check(frame))
    }

    fn is_end_stream(&self) -> bool {
        self.prefetched.is_empty() && self.prefetch_error.is_none() && self.rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.rest.size_hint().exact();
        rest.map_or_else(SizeHint::default, |rest| {
            SizeHint::with_exact(rest + self.prefetched.len() as u64)
        })
    }
}
