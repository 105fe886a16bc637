//! `RangeStream`: a list in several messages, so that neither side holds all of it at once.
//!
//! The first chunk fixes the revision. Later writes are not seen, and a compaction past it ends the
//! stream with an error. Only the last chunk has a header, `more` and `count`. Clients treat a
//! stream that ends without them, or an empty chunk before the last, as an error. Chunks are
//! produced as the client reads them. A list sorted by another field than the key is a single
//! chunk.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, stream};
use tonic::Status;

use super::kv::REQUEST_BYTES_MAX;
use super::proto::etcdserverpb as pb;
use super::proto::etcdserverpb::range_request::SortOrder;
use super::shared::Shared;
use super::{convert, errors, response};
use crate::read::{At, Projection, Range, RangeResult};
use crate::{KeyRange, Revision};

/// The size of etcd's first chunk. It is small, so that the response starts quickly.
const CHUNK_RECORDS_FIRST: usize = 10;

/// The chunks of one response.
pub(crate) type RangeChunks =
    Pin<Box<dyn Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send>>;

/// Checks the request and prepares its chunks.
pub(crate) fn chunks(
    shared: &Arc<Shared>,
    request: &pb::RangeRequest,
) -> Result<RangeChunks, Status> {
    let query = convert::range(request)?;
    if query.sort.is_some() && request.sort_order != i32::from(SortOrder::None) {
        return Err(errors::stream_sort_unsupported());
    }
    if query.mod_bounds != (None, None) || query.create_bounds != (None, None) {
        return Err(errors::stream_bounds_unsupported());
    }
    // A sort target without an order means ascending, as in `Range`.
    let whole = query.sort.is_some();
    shared.counters.range_streams.add(1);
    let progress = Progress {
        shared: Arc::clone(shared),
        left: query.limit,
        chunk: if whole {
            usize::MAX
        } else {
            CHUNK_RECORDS_FIRST
        },
        query,
        began: None,
        streamed: 0,
    };
    if whole {
        return Ok(Box::pin(stream::once(sorted(progress))));
    }
    Ok(Box::pin(stream::unfold(Some(progress), |progress| async {
        let mut progress = progress?;
        match progress.next_chunk().await {
            Ok((chunk, true)) => Some((Ok(chunk), None)),
            Ok((chunk, false)) => Some((Ok(chunk), Some(progress))),
            Err(status) => Some((Err(status), None)),
        }
    })))
}

/// Reads and sorts the whole list on a blocking thread.
async fn sorted(mut progress: Progress) -> Result<pb::RangeStreamResponse, Status> {
    progress.limit();
    let gathered = tokio::task::spawn_blocking(move || {
        let answer = progress.shared.store.range(&progress.query);
        answer.map(|answer| progress.build_chunk(answer).0)
    });
    let outcome = gathered.await.map_err(|_lost| errors::stopped())?;
    outcome.map_err(|error| errors::status(&error))
}

struct Progress {
    shared: Arc<Shared>,
    query: Range,
    /// Records the client still wants; `None` is all.
    left: Option<usize>,
    chunk: usize,
    /// The store's revision when the stream began, even for a read of an older one.
    began: Option<Revision>,
    streamed: u64,
}

impl Progress {
    /// The next chunk, and whether it is the last.
    async fn next_chunk(&mut self) -> Result<(pb::RangeStreamResponse, bool), Status> {
        self.limit();
        let answer = self.shared.store.read(&self.query).await;
        Ok(self.build_chunk(answer.map_err(|error| errors::status(&error))?))
    }

    fn limit(&mut self) {
        self.query.limit = Some(self.left.map_or(self.chunk, |left| left.min(self.chunk)));
    }

    fn build_chunk(&mut self, answer: RangeResult) -> (pb::RangeStreamResponse, bool) {
        let began = *self.began.get_or_insert(answer.revision);
        if self.query.at == At::Latest {
            self.query.at = At::Exactly(began);
        }
        let records = answer.records.len();
        self.left = self.left.map(|left| left.saturating_sub(records));
        let last = !answer.more
            || self.left == Some(0)
            || self.query.projection == Projection::CountOnly
            || !self.advance(&answer);
        let keys_only = self.query.projection == Projection::KeysOnly;
        let count = answer.count;
        let mut body = response::range(answer, keys_only);
        if last {
            body.header = self.shared.header(began);
            body.count = i64::try_from(self.streamed + count).unwrap_or(i64::MAX);
        } else {
            body.more = false;
            body.count = 0;
            self.streamed += records as u64;
        }
        let range_response = Some(body);
        (pb::RangeStreamResponse { range_response }, last)
    }

    /// Moves the query past these records, and sizes the next chunk. Returns false if nothing can
    /// follow.
    fn advance(&mut self, answer: &RangeResult) -> bool {
        let Some(last) = answer.records.last() else {
            return false;
        };
        let next = after(last.key());
        self.query.range = match &self.query.range {
            KeyRange::Between(_, end) => KeyRange::Between(next, end.clone()),
            KeyRange::From(_) | KeyRange::All => KeyRange::From(next),
            KeyRange::Key(_) => return false,
        };
        let bytes: usize = answer
            .records
            .iter()
            .map(|record| record.encoded().len())
            .sum();
        self.chunk = next_chunk_records(self.chunk, bytes);
        true
    }
}

/// Doubles or halves the record count until a chunk is about the size of the largest request.
fn next_chunk_records(records: usize, bytes: usize) -> usize {
    if bytes < REQUEST_BYTES_MAX / 2 {
        records.saturating_mul(2)
    } else if bytes > REQUEST_BYTES_MAX * 2 {
        (records / 2).max(1)
    } else {
        records
    }
}

/// The least key greater than `key`.
pub(super) fn after(key: &[u8]) -> Bytes {
    Bytes::from([key, b"\0"].concat())
}
