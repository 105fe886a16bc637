//! The `HashKV` and `Hash` calls.
//!
//! `HashKV` covers the latest version of every key at a revision. `Hash` adds the current revision
//! and the leases, so that an empty store's hash is not zero, which etcd's clients read as missing.
//!
//! Equal data gives equal hashes in Sluice. They differ from etcd's, which cover superseded
//! versions too.

use std::sync::Arc;

use tonic::Status;

use super::errors;
use super::proto::etcdserverpb as pb;
use super::range_stream::after;
use super::shared::Shared;
use crate::digest::Digest;
use crate::read::{At, Range};
use crate::{Error, KeyRange, Revision};

/// Records read per page, which limits the memory used.
const PAGE_RECORDS: usize = 10_000;

/// The `HashKV` response for a revision. Zero or less means the newest.
pub(crate) async fn at(shared: &Arc<Shared>, revision: i64) -> Result<pb::HashKvResponse, Status> {
    let task = Arc::clone(shared);
    let hashed = tokio::task::spawn_blocking(move || hashed(&task, Revision::from_wire(revision)));
    let outcome = hashed.await.map_err(|_lost| errors::stopped())?;
    let (hash, at) = outcome.map_err(|error| errors::status(&error))?;
    Ok(pb::HashKvResponse {
        header: shared.header_now(),
        hash,
        compact_revision: shared.store.compacted().to_wire(),
        hash_revision: at.to_wire(),
    })
}

/// The `Hash` response for the current keys and leases.
pub(crate) async fn of_all(shared: &Arc<Shared>) -> Result<pb::HashResponse, Status> {
    let keys = at(shared, 0).await?;
    let mut hash = crc32c::crc32c_append(keys.hash, &keys.hash_revision.to_be_bytes());
    for id in shared.store.leases() {
        hash = crc32c::crc32c_append(hash, &id.0.to_be_bytes());
    }
    Ok(pb::HashResponse {
        header: keys.header,
        hash,
    })
}

fn hashed(shared: &Shared, wanted: Option<Revision>) -> Result<(u32, Revision), Error> {
    let at = wanted.unwrap_or_else(|| shared.store.revision());
    let mut query = Range {
        at: At::Exactly(at),
        limit: Some(PAGE_RECORDS),
        ..Range::of(KeyRange::All)
    };
    let mut digest = Digest::default();
    loop {
        let page = shared.store.range(&query)?;
        for record in &page.records {
            digest.add(record);
        }
        let Some(last) = page.records.last().filter(|_| page.more) else {
            return Ok((digest.get(), at));
        };
        query.range = KeyRange::From(after(last.key()));
    }
}
