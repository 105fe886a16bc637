//! The fast path for Range, Put, DeleteRange and Txn.
//!
//! Invalid requests get etcd's errors from [`crate::etcd::convert`], as on the routed path.
//! Malformed messages are left to tonic.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use http::request::Parts;
use http::{Method, header};
use prost::Message;
use tonic::Status;

use super::reply::{self, Caller, framed};
use crate::etcd::admission::{self, ResponsePermit};
use crate::etcd::kv::KvService;
use crate::etcd::proto::etcdserverpb as pb;
use crate::etcd::shared::Shared;
use crate::etcd::{convert, errors, shape};
use crate::replication::IS_FORWARDED;
use crate::store::only;
use crate::txn::{Op, Txn, TxnResult};

/// The largest message that Go's gRPC library reads or sends.
const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;

/// A fast-path call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    Range,
    Put,
    DeleteRange,
    Txn,
}

/// What is kept of a write request in order to build its response.
pub(super) enum WriteKind {
    Put,
    Delete,
    /// A transaction whose reads, if any, return whole records.
    Plain,
    Txn(Box<pb::TxnRequest>),
}

/// The future of a response frame.
pub(super) type Later = Pin<Box<dyn Future<Output = Result<Bytes, Status>> + Send>>;

/// What a call needs next.
pub(super) enum Step {
    Answer(Bytes),
    Refuse(Status),
    /// The call is slow, or waits for permits.
    Later(Later),
    Write(Txn, WriteKind),
}

/// Returns the fast-path call for these request headers, if there is one.
pub(super) fn of(parts: &Parts) -> Option<Call> {
    let call = match parts.uri.path() {
        "/etcdserverpb.KV/Txn" => Call::Txn,
        "/etcdserverpb.KV/Range" => Call::Range,
        "/etcdserverpb.KV/Put" => Call::Put,
        "/etcdserverpb.KV/DeleteRange" => Call::DeleteRange,
        _ => return None,
    };
    let kind = parts.headers.get(header::CONTENT_TYPE)?.as_bytes();
    let is_plain = parts.method == Method::POST
        && (kind == b"application/grpc" || kind == b"application/grpc+proto")
        && !parts.headers.contains_key("grpc-encoding");
    is_plain.then_some(call)
}

/// Starts a call. Returns `None` if the message is malformed or too large.
pub(super) fn begin(kv: &KvService, call: Call, message: Bytes) -> Option<Step> {
    if call == Call::Range {
        let request = pb::RangeRequest::decode(message).ok()?;
        return Some(range(kv, request));
    }
    if message.len() > kv.0.request_bytes_max {
        return None;
    }
    if call == Call::Txn
        && let Some(txn) = shape::txn(&message)
    {
        return Some(Step::Write(txn, WriteKind::Plain));
    }
    let ops_max = kv.0.txn_ops_max;
    Some(write(call, message, ops_max)?.unwrap_or_else(Step::Refuse))
}

fn write(call: Call, message: Bytes, ops_max: usize) -> Option<Result<Step, Status>> {
    Some(match call {
        Call::Put => {
            let put = convert::put(&pb::PutRequest::decode(message).ok()?);
            put.map(|put| Step::Write(only(Op::Put(put)), WriteKind::Put))
        }
        Call::DeleteRange => {
            let delete = convert::delete(&pb::DeleteRangeRequest::decode(message).ok()?);
            delete.map(|delete| Step::Write(only(Op::Delete(delete)), WriteKind::Delete))
        }
        Call::Range | Call::Txn => {
            let request = pb::TxnRequest::decode(message).ok()?;
            let txn = convert::txn(&request, ops_max);
            txn.map(|txn| Step::Write(txn, WriteKind::Txn(Box::new(request))))
        }
    })
}

fn range(kv: &KvService, request: pb::RangeRequest) -> Step {
    let query = match convert::range(&request) {
        Ok(query) => query,
        Err(status) => return Step::Refuse(status),
    };
    let is_local = request.serializable || !kv.0.store.is_replicated();
    let now = if is_local && kv.runs_inline(&query) {
        kv.0.store.range_now(&query)
    } else {
        Ok(None)
    };
    let answer = match now {
        Ok(Some(answer)) => kv.range_response(&request, answer),
        Ok(None) => {
            let kv = kv.clone();
            return Step::Later(Box::pin(async move {
                kv.0.barrier(is_local).await?;
                let answer = kv.read(query).await?;
                frame_with_permit(&kv, kv.range_response(&request, answer)).await
            }));
        }
        Err(error) => return Step::Refuse(errors::status(&error)),
    };
    if answer.encoded_len() <= admission::SMALL_RESPONSE_BYTES {
        return Step::Answer(framed(&answer));
    }
    let kv = kv.clone();
    Step::Later(Box::pin(
        async move { frame_with_permit(&kv, answer).await },
    ))
}

/// Frames a response once it has its permits, which the frame holds until it is dropped.
async fn frame_with_permit(kv: &KvService, answer: impl Message) -> Result<Bytes, Status> {
    let bytes = answer.encoded_len();
    if bytes > RESPONSE_BYTES_MAX {
        return Err(errors::response_too_large(bytes, RESPONSE_BYTES_MAX));
    }
    let taken = kv.0.response_budget.take(bytes).await?;
    let frame = framed(&answer);
    Ok(match taken {
        None => frame,
        Some(taken) => Bytes::from_owner(FrameWithPermit {
            frame,
            _taken: taken,
        }),
    })
}

struct FrameWithPermit {
    frame: Bytes,
    _taken: ResponsePermit,
}

impl AsRef<[u8]> for FrameWithPermit {
    fn as_ref(&self) -> &[u8] {
        &self.frame
    }
}

/// A response that is ready, or that must wait for permits.
pub(super) enum Answer {
    Frame(Bytes),
    Later(Later),
}

/// The response to a completed write.
pub(super) fn written(kv: &KvService, done: TxnResult, asked: &WriteKind) -> Answer {
    match asked {
        WriteKind::Put => sized(kv, kv.put_response(done)),
        WriteKind::Delete => sized(kv, kv.delete_response(done)),
        WriteKind::Plain => sized(kv, kv.txn_response(done, None)),
        WriteKind::Txn(request) => sized(kv, kv.txn_response(done, Some(request))),
    }
}

fn sized(kv: &KvService, answer: impl Message + 'static) -> Answer {
    if answer.encoded_len() <= admission::SMALL_RESPONSE_BYTES {
        return Answer::Frame(framed(&answer));
    }
    let kv = kv.clone();
    Answer::Later(Box::pin(async move {
        // The write may have succeeded, so report an unknown outcome and not an overload.
        let framed = frame_with_permit(&kv, answer).await;
        framed.map_err(|_over_budget| errors::timed_out())
    }))
}

/// Runs a write that has to wait, through [`crate::Store::txn`].
pub(super) fn write_later(shared: Arc<Shared>, txn: Txn, asked: WriteKind) -> Later {
    Box::pin(async move {
        let done = shared.with_write_timeout(shared.store.txn(txn)).await?;
        match written(&KvService(shared), done, &asked) {
            Answer::Frame(frame) => Ok(frame),
            Answer::Later(answer) => answer.await,
        }
    })
}

/// Spawns a task that sends the response, unless the client resets the stream first.
pub(super) fn spawn(shared: Arc<Shared>, answer: Later, mut caller: Caller) {
    let answer = IS_FORWARDED.scope(caller.is_forwarded, answer);
    tokio::spawn(async move {
        let outcome = tokio::select! {
            biased;
            // Check for a reset first, since the response is then useless.
            _reset = std::future::poll_fn(|cx| caller.respond.poll_reset(cx)) => return,
            outcome = answer => outcome,
        };
        match outcome {
            Ok(frame) if frame.len() > admission::SMALL_RESPONSE_BYTES => {
                reply::send_large(&mut caller, frame, &shared.response_budget).await;
            }
            Ok(frame) => reply::send(&mut caller, frame),
            Err(status) => reply::refuse(&mut caller, status),
        }
    });
}
