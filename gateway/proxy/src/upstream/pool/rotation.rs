//! Replaces the connections of short requests when they reach their maximum age.
//!
//! An endpoint may be a TCP balancer, which keeps only new connections away from a failed apiserver.
//! A task on the connection's worker does the work, so requests read no clock. The old connection
//! takes requests until the new one is ready, and closes after the last of them.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::Inner;
use super::connect::{Address, Connector};

/// With the jitter, this leaves a balancer 15 s of a minute to notice a failure.
pub(in crate::upstream) const ROTATE_AFTER: Duration = Duration::from_secs(30);
const JITTER_MILLIS: u64 = 15_000;

/// The pause after a connect has failed or was not admitted.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// Starts the task that replaces the connection with this number.
pub(super) fn spawn(
    pool: &Arc<Inner>,
    number: u64,
    to: &Arc<Address>,
    connector: &Arc<Connector>,
) -> AbortOnDropHandle<()> {
    let (pool, to, connector) = (Arc::clone(pool), Arc::clone(to), Arc::clone(connector));
    let jitter = Duration::from_millis(RandomState::new().hash_one(number) % JITTER_MILLIS);
    AbortOnDropHandle::new(tokio::spawn(async move {
        sleep(ROTATE_AFTER + jitter).await;
        while pool.connections.read().contains(number) {
            let connect = pool.open(&mut pool.opening.lock(), &to, &connector);
            if let Some(connect) = connect
                && connect.await.unwrap_or(false)
            {
                return pool.connections.write().remove(number);
            }
            sleep(RETRY_AFTER).await;
        }
    }))
}
