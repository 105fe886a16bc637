//! gRPC framing, and unary responses over HTTP/2.
//!
//! A successful response is headers, one message and trailers. An error is headers only.

use std::pin::pin;
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use prost::Message;
use tonic::{Code, Status};

use super::bridge;
use crate::etcd::admission::ResponseBudget;
use crate::etcd::session::CallRecorder;

/// The chunk size of a large response, equal to a stream's send buffer.
const PIECE_BYTES: usize = 64 * 1024;
/// How often a client that does not read is checked.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a client may take to read a response while others wait for [`ResponseBudget`] permits.
const GRACE: Duration = Duration::from_secs(10);
/// The minimum read rate in bytes per second (1 Mbit/s): each such amount extends [`GRACE`] by one
/// second.
const RATE_MIN: usize = 128 * 1024;

/// A gRPC frame header: the compression flag and a 4-byte length.
pub(super) const GRPC_HEADER_BYTES: usize = 5;
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const OK: HeaderValue = HeaderValue::from_static("0");

/// Encodes a message as a gRPC frame, in one allocation.
pub(crate) fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(GRPC_HEADER_BYTES + length);
    frame.put_u8(0);
    // The size of a response is checked before this, and is below 4 GiB.
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode_raw(&mut frame);
    frame.freeze()
}

/// Returns the message if the body is exactly one uncompressed frame.
pub(super) fn unframed(body: &Bytes) -> Option<Bytes> {
    let (frame_header, message) = body.split_at_checked(GRPC_HEADER_BYTES)?;
    let [0, length @ ..] = frame_header else {
        return None;
    };
    let length = u32::from_be_bytes(<[u8; 4]>::try_from(length).ok()?);
    (usize::try_from(length) == Ok(message.len())).then(|| body.slice(GRPC_HEADER_BYTES..))
}

pub(super) fn ok_headers() -> Response<()> {
    let mut headers = Response::new(());
    headers.headers_mut().insert(header::CONTENT_TYPE, GRPC);
    headers
}

/// The trailers of a successful response.
pub(super) fn trailers() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(GRPC_STATUS, OK);
    trailers
}

/// The server's handle for responding to one call.
pub(super) struct Caller {
    pub(super) respond: SendResponse<Bytes>,
    /// Records the call in the gRPC metrics. `None` for plain HTTP requests.
    pub(super) recorder: Option<CallRecorder>,
    /// Whether a follower forwarded the request.
    pub(super) is_forwarded: bool,
}

impl Caller {
    /// Counts the call's status code.
    pub(super) fn ended(&mut self, code: Code) {
        if let Some(recorder) = &mut self.recorder {
            recorder.ended(code);
        }
    }
}

/// Sends a framed message with an OK status. A client that has gone is not an error.
pub(super) fn send(caller: &mut Caller, frame: Bytes) {
    caller.ended(Code::Ok);
    let sent = caller
        .respond
        .send_response(ok_headers(), false)
        .and_then(|mut body| {
            body.send_data(frame, false)?;
            body.send_trailers(trailers())
        });
    if let Err(error) = sent {
        tracing::trace!(%error, "the client stopped waiting for the response");
    }
}

/// Sends a large framed message as the client reads it. While others wait for permits, a client
/// that reads too slowly is reset, so that it cannot hold the budget forever.
pub(super) async fn send_large(
    caller: &mut Caller,
    frame: Bytes,
    response_budget: &ResponseBudget,
) {
    match caller.respond.send_response(ok_headers(), false) {
        Ok(mut stream) => match send_in_chunks(&mut stream, frame, response_budget).await {
            Ok(true) => {
                caller.ended(Code::Ok);
                if let Err(error) = stream.send_trailers(trailers()) {
                    tracing::trace!(%error, "the client stopped waiting for the response");
                }
            }
            Ok(false) => {
                tracing::info!("an etcd client did not read its response while others waited");
                stream.send_reset(Reason::CANCEL);
            }
            Err(error) => tracing::trace!(%error, "the client stopped waiting for the response"),
        },
        Err(error) => tracing::trace!(%error, "the client stopped waiting for the response"),
    }
}

/// Sends `bytes` in chunks. Each is copied, because a slice queued in h2 would keep the whole
/// response in memory, and with it the permits. Returns `false` if the client reads too slowly
/// while others wait for permits.
pub(super) async fn send_in_chunks(
    stream: &mut SendStream<Bytes>,
    mut bytes: Bytes,
    response_budget: &ResponseBudget,
) -> Result<bool, h2::Error> {
    let begun = Instant::now();
    let mut sent = 0;
    while !bytes.is_empty() {
        let piece = bytes.split_to(bytes.len().min(PIECE_BYTES));
        sent += piece.len();
        let piece = Bytes::copy_from_slice(&piece);
        let mut sending = pin!(bridge::send_piece(stream, piece, false));
        loop {
            match tokio::time::timeout(STALL_CHECK_INTERVAL, sending.as_mut()).await {
                Ok(done) => break done?,
                Err(_elapsed) => {
                    let allowed = GRACE + Duration::from_secs((sent / RATE_MIN) as u64);
                    if response_budget.has_waiters() && begun.elapsed() > allowed {
                        return Ok(false);
                    }
                }
            }
        }
    }
    Ok(true)
}

/// Sends an error status.
pub(super) fn refuse(caller: &mut Caller, status: Status) {
    caller.ended(status.code());
    if let Err(error) = caller.respond.send_response(status.into_http(), true) {
        tracing::trace!(%error, "the client stopped waiting for the error response");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::client::etcdserverpb as pb;

    #[test]
    fn frame_round_trips_and_invalid_ones_are_rejected() {
        let message = pb::RangeRequest {
            key: Bytes::from_static(b"/k"),
            ..Default::default()
        };
        let frame = framed(&message);
        let read = unframed(&frame).map(pb::RangeRequest::decode);
        assert_eq!(read, Some(Ok(message)));
        for length in 0..frame.len() {
            assert_eq!(unframed(&frame.slice(..length)), None, "{length} bytes");
        }
        let mut compressed = BytesMut::from(frame.as_ref());
        compressed[0] = 1;
        assert_eq!(unframed(&compressed.freeze()), None);
        let two = [frame.as_ref(), frame.as_ref()].concat();
        assert_eq!(unframed(&Bytes::from(two)), None);
        assert_eq!(
            unframed(&framed(&pb::RangeRequest::default())),
            Some(Bytes::new())
        );
    }
}
