//! Replaces the connections of short requests when they reach their maximum age.
//!
//! An endpoint may be a TCP balancer, which keeps only new connections away from a failed apiserver.
//! A task on the connection's worker does the work, so requests read no clock. The old connection
//! takes requests until the new one has passed a [`Proof`], and closes after the last of them. Where
//! no proof is possible, it stays until a request times out on it during a pause in which no update
//! succeeds.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::connect::{Address, Connector};
use super::{Inner, Pooled};
use crate::upstream::health::proof::Proof;

/// With the jitter, this leaves a balancer 15 s of a minute to notice a failure.
pub(in crate::upstream) const ROTATE_AFTER: Duration = Duration::from_secs(30);
const JITTER_MILLIS: u64 = 15_000;

/// The pause after a connect or its proof has failed, or was not admitted.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The bits of what requests have shown about the storage of a connection's apiserver.
pub(super) const STORAGE_WORKS: u8 = 1;
pub(super) const STORAGE_FAILS: u8 = 2;

/// Starts the task that replaces the connection with this number.
pub(super) fn spawn(
    pool: &Arc<Inner>,
    number: u64,
    to: &Arc<Address>,
    connector: &Arc<Connector>,
) -> AbortOnDropHandle<()> {
    let pool = Arc::clone(pool);
    let to = Arc::clone(to);
    let connector = Arc::clone(connector);
    let jitter = Duration::from_millis(RandomState::new().hash_one(number) % JITTER_MILLIS);
    AbortOnDropHandle::new(tokio::spawn(async move {
        let mut pause = ROTATE_AFTER + jitter;
        loop {
            sleep(pause).await;
            let take = |old: &Arc<Pooled>| old.storage.swap(0, Ordering::Relaxed);
            let Some(storage) = pool.connections.read().get(number).map(take) else {
                return;
            };
            let proof = Proof::of(&to, &connector);
            // Without a proof, the pause is long enough for every leader to show that it can write.
            pause = proof.as_ref().map_or(ROTATE_AFTER, |_| RETRY_AFTER);
            let may_move = proof.is_some() || storage == STORAGE_FAILS;
            if may_move && pool.open_spare(&to, &connector, proof).await {
                return pool.connections.write().remove(number);
            }
        }
    }))
}
