//! A store client that sends one request at a time, and records each in the history.

use std::sync::Arc;
use std::time::Duration;

use sluice_metastore::etcd::client::etcdserverpb as pb;
use tokio::sync::watch;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;

use super::history_log::HistoryLog;
use super::wire;
use crate::history::{Outcome, Refusal, Reply, Request, ResponseBody};

/// After this, the outcome is recorded as unknown. kube-apiserver waits five seconds or more.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause after an unknown outcome, which avoids a busy loop while the server is down.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// A client with its own connection.
#[derive(Debug)]
pub struct Client {
    tape: Arc<HistoryLog>,
    id: u32,
    target: watch::Receiver<String>,
    channel: Channel,
}

/// A lazy connection to the current URL of `target`.
///
/// # Panics
/// When the URL is invalid.
pub(super) fn connect(target: &mut watch::Receiver<String>) -> Channel {
    let url = target.borrow_and_update().clone();
    Endpoint::from_shared(url)
        .expect("a URL of a server")
        .connect_timeout(Duration::from_secs(1))
        .connect_lazy()
}

impl Client {
    /// A client that follows `target` when the server's URL changes.
    #[must_use]
    pub fn new(tape: &Arc<HistoryLog>, target: &watch::Receiver<String>) -> Self {
        let mut target = target.clone();
        Client {
            channel: connect(&mut target),
            id: tape.client(),
            tape: Arc::clone(tape),
            target,
        }
    }

    /// The history that it records to.
    #[must_use]
    pub fn tape(&self) -> &HistoryLog {
        &self.tape
    }

    /// Sends a request and records its outcome. Returns the response if it succeeded.
    pub async fn ask(&mut self, request: Request) -> Option<Reply> {
        if self.target.has_changed().unwrap_or(false) {
            self.channel = connect(&mut self.target);
        }
        let began = self.tape.now();
        let result =
            tokio::time::timeout(REQUEST_TIMEOUT, send(self.channel.clone(), &request)).await;
        let outcome = match result {
            Ok(Ok(reply)) => Outcome::Answered(reply),
            Ok(Err(status)) => outcome_of(&status),
            Err(_elapsed) => Outcome::Unknown(format!("no response within {REQUEST_TIMEOUT:?}")),
        };
        if let Outcome::Answered(reply) = &outcome {
            match (&request, &reply.answer) {
                (_, ResponseBody::Granted { id, .. }) => self.tape.granted(*id),
                (Request::Compact(revision), _) => self.tape.compacted(*revision),
                _ => {}
            }
        }
        self.tape.call(self.id, began, request, outcome.clone());
        match outcome {
            Outcome::Answered(reply) => Some(reply),
            Outcome::Refused(_) => None,
            Outcome::Unknown(_) => {
                tokio::time::sleep(RETRY_PAUSE).await;
                None
            }
        }
    }
}

impl Client {
    /// Makes the server write a checkpoint and trim its log. This is not recorded, because it has
    /// no visible effect.
    pub async fn checkpoint(&mut self) {
        let mut maintenance = MaintenanceClient::new(self.channel.clone());
        let call = maintenance.defragment(pb::DefragmentRequest {});
        // Errors are ignored, because tests crash the server during checkpoints on purpose.
        let _result = tokio::time::timeout(REQUEST_TIMEOUT, call).await;
    }
}

/// Separates the errors that prove a request had no effect from those that leave it unknown.
fn outcome_of(status: &Status) -> Outcome {
    let text = status.message().to_owned();
    match status.code() {
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::PermissionDenied
        | Code::ResourceExhausted
        | Code::Unimplemented => Outcome::Refused(Refusal {
            code: status.code().into(),
            text,
        }),
        code => Outcome::Unknown(format!("{code:?}: {text}")),
    }
}

async fn send(channel: Channel, request: &Request) -> Result<Reply, Status> {
    let kv = || KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let leases = || LeaseClient::new(channel.clone());
    Ok(match request {
        Request::Range(range) if range.stream => range_stream(kv(), wire::range(range)).await?,
        Request::Range(range) => {
            let answer = kv().range(wire::range(range)).await?.into_inner();
            wire::reply(answer.header, wire::range_answer(answer))
        }
        Request::Put(put) => {
            let answer = kv().put(wire::put(put)).await?.into_inner();
            wire::reply(answer.header, wire::put_answer(answer))
        }
        Request::Delete(delete) => {
            let answer = kv().delete_range(wire::delete(delete)).await?.into_inner();
            wire::reply(answer.header, wire::delete_answer(answer))
        }
        Request::Txn(txn) => {
            let answer = kv().txn(wire::txn(txn)).await?.into_inner();
            wire::reply(answer.header, wire::txn_answer(answer))
        }
        Request::Compact(revision) => {
            let request = pb::CompactionRequest {
                revision: *revision,
                physical: false,
            };
            let answer = kv().compact(request).await?.into_inner();
            wire::reply(answer.header, ResponseBody::Done)
        }
        Request::Grant { id, ttl } => {
            let request = pb::LeaseGrantRequest { ttl: *ttl, id: *id };
            let answer = leases().lease_grant(request).await?.into_inner();
            let id = answer.id;
            let ttl = answer.ttl;
            wire::reply(answer.header, ResponseBody::Granted { id, ttl })
        }
        Request::Revoke { id } => {
            let request = pb::LeaseRevokeRequest { id: *id };
            let answer = leases().lease_revoke(request).await?.into_inner();
            wire::reply(answer.header, ResponseBody::Done)
        }
        Request::KeepAlive { id } => renew(leases(), *id).await?,
        Request::TimeToLive { id } => {
            let request = pb::LeaseTimeToLiveRequest {
                id: *id,
                keys: false,
            };
            let answer = leases().lease_time_to_live(request).await?.into_inner();
            // In its last second a lease reports a TTL of zero, although it still exists.
            let exists = answer.granted_ttl > 0;
            let ttl = if exists {
                answer.ttl.max(1)
            } else {
                answer.ttl
            };
            wire::reply(answer.header, ResponseBody::Left { ttl })
        }
    })
}

/// Calls `RangeStream` and merges the parts. Only the last has the header, `count` and `more`.
async fn range_stream(
    mut kv: KvClient<Channel>,
    request: pb::RangeRequest,
) -> Result<Reply, Status> {
    let mut parts = kv.range_stream(request).await?.into_inner();
    let mut merged = pb::RangeResponse::default();
    while let Some(part) = parts.message().await? {
        let part = part.range_response.unwrap_or_default();
        let mut kvs = std::mem::take(&mut merged.kvs);
        kvs.extend(part.kvs);
        merged = pb::RangeResponse {
            header: part.header,
            count: part.count,
            more: part.more,
            kvs,
        };
    }
    if merged.header.is_none() {
        return Err(Status::unavailable("the stream ended before its last part"));
    }
    let header = merged.header.take();
    Ok(wire::reply(header, wire::range_answer(merged)))
}

/// Renews a lease once, on a new stream.
async fn renew(mut leases: LeaseClient<Channel>, id: i64) -> Result<Reply, Status> {
    let request = pb::LeaseKeepAliveRequest { id };
    let requests = tokio_stream::once(request);
    let mut responses = leases.lease_keep_alive(requests).await?.into_inner();
    let answer = responses.message().await?;
    let answer =
        answer.ok_or_else(|| Status::unavailable("the stream ended without a response"))?;
    Ok(wire::reply(
        answer.header,
        ResponseBody::Left { ttl: answer.ttl },
    ))
}
