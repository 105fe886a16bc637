//! Reads the source's leases and their remaining TTLs.
//!
//! The target counts down from the remaining TTL, so that a key expires when it would have expired
//! at the source. A lease that has expired during the migration gets the minimum TTL, so that its
//! keys are deleted in the target too.

use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use sluice_metastore::LeaseId;

use super::MigrateError;
use super::remote::Remote;

/// Concurrent requests. They are cheap, because the source responds from memory.
const AT_ONCE: usize = 32;
/// The TTL for a lease that expired while its keys were being copied.
pub(super) const ENDED: Duration = Duration::from_secs(1);

/// The source's current leases.
pub(super) async fn all(source: &Remote) -> Result<Vec<(LeaseId, Duration)>, MigrateError> {
    let ids = source.leases().await?;
    some(source, ids).await
}

/// The remaining TTLs of these leases, including expired ones.
pub(super) async fn some(
    source: &Remote,
    ids: Vec<i64>,
) -> Result<Vec<(LeaseId, Duration)>, MigrateError> {
    let left = stream::iter(ids).map(|id| async move {
        let left = source.lease_left(id).await?;
        let left = left.and_then(|seconds| u64::try_from(seconds).ok());
        Ok((LeaseId(id), left.map_or(ENDED, Duration::from_secs)))
    });
    left.buffer_unordered(AT_ONCE).try_collect().await
}
