//! The body of an upstream request, and what a failure says about whether the request was executed.

use std::error::Error as _;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Response;
use http_body::{Body as HttpBody, Frame, SizeHint};
use hyper::body::Incoming;
use sluice_core::body::BodyError;

use super::replay::ReplayBody;

/// Distinct header names of a response, which may come from a pod. Inserting into a `HeaderMap` that
/// thousands of names have filled would panic.
const HEADER_NAMES_MAX: usize = 1024;

/// The body of an upstream request.
#[derive(Debug)]
pub(crate) enum SendBody {
    Empty,
    Full(Bytes),
    /// The client's body, buffered for retries.
    Replay(ReplayBody),
}

impl HttpBody for SendBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        match this {
            SendBody::Empty => Poll::Ready(None),
            SendBody::Full(bytes) => {
                let bytes = std::mem::take(bytes);
                *this = SendBody::Empty;
                Poll::Ready(Some(Ok(Frame::data(bytes))))
            }
            SendBody::Replay(replay) => replay.poll_next(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            SendBody::Empty => true,
            SendBody::Full(bytes) => bytes.is_empty(),
            SendBody::Replay(replay) => replay.is_finished(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            SendBody::Empty => SizeHint::with_exact(0),
            SendBody::Full(bytes) => SizeHint::with_exact(bytes.len() as u64),
            SendBody::Replay(replay) => replay.size(),
        }
    }
}

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendFailure {
    /// Nothing was sent, and nothing of the body was read.
    #[error("the connection closed before the request was sent")]
    NeverSent,
    /// The endpoint says that it did not process the request.
    #[error("the endpoint refused the stream")]
    Refused {
        /// By GOAWAY, so it will refuse all further requests on this connection.
        is_leaving: bool,
    },
    /// Reading the request's own body failed, and the stream was reset.
    #[error("the request body failed")]
    BodyFailed,
    /// See [`HEADER_NAMES_MAX`].
    #[error("the response has too many headers")]
    TooManyHeaders,
    /// The request was sent and may have been executed.
    #[error("{0}")]
    Broken(hyper::Error),
}

impl From<hyper::Error> for SendFailure {
    /// h2 gives a GOAWAY as the error only to streams above its last stream id, which the endpoint has
    /// not processed. `REFUSED_STREAM` promises the same.
    fn from(error: hyper::Error) -> Self {
        let Some(cause) = h2_cause(&error) else {
            return SendFailure::Broken(error);
        };
        let is_leaving = cause.is_go_away();
        let is_refused = cause.reason() == Some(h2::Reason::REFUSED_STREAM);
        if cause.is_remote() && (is_leaving || is_refused) {
            SendFailure::Refused { is_leaving }
        } else if cause.is_reset() && !cause.is_remote() && !cause.is_library() {
            SendFailure::BodyFailed
        } else {
            SendFailure::Broken(error)
        }
    }
}

pub(in crate::upstream) fn check_response(
    response: Response<Incoming>,
) -> Result<Response<Incoming>, SendFailure> {
    if response.headers().keys_len() > HEADER_NAMES_MAX {
        return Err(SendFailure::TooManyHeaders);
    }
    Ok(response)
}

/// Whether a shared HTTP/2 connection has failed, and not just one stream.
pub(crate) fn is_connection_error(error: &hyper::Error) -> bool {
    error.is_timeout()
        || h2_cause(error).is_some_and(|it| it.is_io() || it.is_go_away())
        || is_io(error)
}

/// hyper unwraps h2's I/O errors in some places.
fn is_io(error: &hyper::Error) -> bool {
    error.source().is_some_and(|it| it.is::<std::io::Error>())
}

fn h2_cause(error: &hyper::Error) -> Option<&h2::Error> {
    error.source()?.downcast_ref()
}
