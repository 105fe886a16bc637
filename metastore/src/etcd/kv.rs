//! The KV service: reads, writes, transactions and compaction.
//!
//! Reads use the visible state and never wait for a write. A write responds once it is durable,
//! with its own revision.

use std::sync::Arc;

use prost::Message;
use tonic::{Request, Response, Status};

use super::proto::etcdserverpb as pb;
use super::proto::etcdserverpb::kv_server::Kv;
use super::range_stream::{self, RangeChunks};
use super::shared::Shared;
use super::{access, convert, errors, response};
use crate::read::{At, Projection, Range, RangeResult};
use crate::txn::{OpResult, TxnResult};
use crate::{KeyRange, Revision};

/// etcd's default `--max-request-bytes`, on which kube-apiserver's object size limit is based.
pub(crate) const REQUEST_BYTES_MAX: usize = 1536 * 1024;
/// Reads up to this many records run inline, in tens of microseconds. Longer ones move to a
/// blocking thread, so that a full list does not stall other connections.
const INLINE_RECORDS_MAX: usize = 512;

#[derive(Clone)]
pub(crate) struct KvService(pub(crate) Arc<Shared>);

impl KvService {
    /// Whether a read is cheap enough to run without a blocking thread.
    pub(crate) fn runs_inline(&self, query: &Range) -> bool {
        query.projection == Projection::CountOnly
            || matches!(query.range, KeyRange::Key(_))
            || self.is_small(query)
    }

    pub(crate) async fn read(&self, query: Range) -> Result<RangeResult, Status> {
        let outcome = if self.runs_inline(&query) {
            self.0.store.read(&query).await
        } else {
            let store = self.0.store.clone();
            let gathered = tokio::task::spawn_blocking(move || store.range(&query)).await;
            gathered.map_err(|_lost| errors::stopped())?
        };
        outcome.map_err(|error| errors::status(&error))
    }

    /// Whether the read returns few records. Counting is cheap only at the newest revision, so for
    /// older ones only the limit decides.
    fn is_small(&self, query: &Range) -> bool {
        if query.limit.is_some_and(|limit| limit <= INLINE_RECORDS_MAX) && query.sort.is_none() {
            return true;
        }
        let count = Range {
            projection: Projection::CountOnly,
            ..Range::of(query.range.clone())
        };
        let is_now = query.at == At::Latest;
        is_now
            && self
                .0
                .store
                .range(&count)
                .is_ok_and(|now| now.count <= INLINE_RECORDS_MAX as u64)
    }

    pub(crate) fn range_response(
        &self,
        request: &pb::RangeRequest,
        answer: RangeResult,
    ) -> pb::RangeResponse {
        self.0.counters.ranges.add(1);
        // Before a consistent list, kube-apiserver gets the current revision by reading one missing
        // key. Send its watch on that prefix a progress notification at once.
        if answer.count == 0 && request.limit == 1 && request.range_end.is_empty() {
            let pushed = self.0.progress_pushes.touch(&request.key);
            self.0.counters.progress_pushed.add(pushed);
        }
        pb::RangeResponse {
            header: self.0.header(answer.revision),
            ..response::range(answer, request.keys_only)
        }
    }

    pub(crate) fn put_response(&self, done: TxnResult) -> pb::PutResponse {
        self.0.counters.puts.add(1);
        let previous = match done.answers.into_iter().next() {
            Some(OpResult::Put(previous)) => previous,
            _ => None,
        };
        pb::PutResponse {
            header: self.0.header(done.revision),
            ..response::put(previous)
        }
    }

    pub(crate) fn delete_response(&self, done: TxnResult) -> pb::DeleteRangeResponse {
        self.0.counters.deletes.add(1);
        let (deleted, previous) = match done.answers.into_iter().next() {
            Some(OpResult::Delete(deleted, previous)) => (deleted, previous),
            _ => (0, Vec::new()),
        };
        pb::DeleteRangeResponse {
            header: self.0.header(done.revision),
            ..response::delete(deleted, previous)
        }
    }

    /// Builds a transaction's response. See [`response::txn`] for `request`.
    pub(crate) fn txn_response(
        &self,
        done: TxnResult,
        request: Option<&pb::TxnRequest>,
    ) -> pb::TxnResponse {
        self.0.counters.txns.add(1);
        pb::TxnResponse {
            header: self.0.header(done.revision),
            ..response::txn(done, request)
        }
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    type RangeStreamStream = RangeChunks;

    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let request = request.into_inner();
        let query = convert::range(&request)?;
        self.0.barrier(request.serializable).await?;
        let answer = self.read(query).await?;
        let body = self.range_response(&request, answer);
        let taken = self.0.response_budget.take(body.encoded_len()).await?;
        let mut response = Response::new(body);
        if let Some(taken) = taken {
            response.extensions_mut().insert(taken);
        }
        Ok(response)
    }

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<RangeChunks>, Status> {
        self.0.counters.ranges.add(1);
        self.0.barrier(request.get_ref().serializable).await?;
        range_stream::chunks(&self.0, &request.into_inner()).map(Response::new)
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let request = within_limit(request, self.0.request_bytes_max)?;
        let put = convert::put(&request)?;
        let done = self.0.with_write_timeout(self.0.store.put(put)).await?;
        Ok(Response::new(self.put_response(done)))
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let delete = convert::delete(&within_limit(request, self.0.request_bytes_max)?)?;
        let done = self
            .0
            .with_write_timeout(self.0.store.delete(delete))
            .await?;
        Ok(Response::new(self.delete_response(done)))
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        access::check_txn(request.extensions(), request.get_ref())?;
        let request = within_limit(request, self.0.request_bytes_max)?;
        let txn = convert::txn(&request, self.0.txn_ops_max)?;
        let done = self.0.with_write_timeout(self.0.store.txn(txn)).await?;
        Ok(Response::new(self.txn_response(done, Some(&request))))
    }

    /// `physical` is ignored: the compaction takes effect at once, and space is freed in the
    /// background.
    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let at = Revision::from_wire(request.into_inner().revision).unwrap_or(Revision::ZERO);
        let current = self.0.with_write_timeout(self.0.store.compact(at)).await?;
        Ok(Response::new(pb::CompactionResponse {
            header: self.0.header(current),
        }))
    }
}

fn within_limit<M: Message>(request: Request<M>, bytes_max: usize) -> Result<M, Status> {
    let request = request.into_inner();
    if request.encoded_len() > bytes_max {
        return Err(errors::too_large());
    }
    Ok(request)
}
