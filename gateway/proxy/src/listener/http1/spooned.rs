//! An HTTP/1.1 answer's content, handed to hyper no faster than the socket takes it.
//!
//! hyper would fill its own buffer and that of TLS, 64 KiB each, for a client that reads nothing.
//! Bound: what [`Parking::is_fed`] allows, and one frame.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use sluice_core::body::{Body, BodyError};

use super::parking::Parking;

/// See the module.
pub(super) struct Spooned {
    pub(super) body: Body,
    pub(super) parking: Arc<Parking>,
}

impl http_body::Body for Spooned {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.parking.is_fed() {
            return Poll::Pending; // hyper flushes now, and the stream wakes this task when that is done
        }
        let next = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &next {
            self.parking.feed(frame.data_ref().map_or(0, Bytes::len));
        }
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
