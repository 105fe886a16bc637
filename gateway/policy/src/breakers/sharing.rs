//! Shares manual breakers between replicas through one key, which holds the records of all of them.
//!
//! Each replica reads the key, merges it with its own records, and writes the result back if that
//! differs and nobody else has written meanwhile. Polling needs no history, so it also recovers from
//! a store that was compacted, restored or emptied. The store's protocol is behind [`SharedStore`].

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio::time::error::Elapsed;
use tokio::time::{sleep, timeout};

use super::Manual;
use super::record::{DecodeError, Records};

/// A change reaches the other replicas within this time and two round trips.
const POLL: Duration = Duration::from_millis(400);

/// For a connection, and for one read and write; then the next endpoint is tried.
const CALL_MAX: Duration = Duration::from_secs(3);

/// The pause before the next endpoint is tried.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// How long a change waits for the store before it is reported as not shared yet.
const SHARING_MAX: Duration = Duration::from_secs(2);

/// How long a start waits for the shared breakers before it serves without them.
const FIRST_SYNC_MAX: Duration = Duration::from_secs(2);

/// One endpoint of a store that has the key, with compare-and-swap.
pub trait SharedStore: Send + Sync {
    /// An open connection.
    type Connection: Send;
    /// Why a call failed.
    type Error: std::error::Error + Send;

    /// The endpoint, for logs.
    fn url(&self) -> &str;

    /// Connects to the endpoint.
    fn connect(&self) -> impl Future<Output = Result<Self::Connection, Self::Error>> + Send;

    /// The key's value and the revision of its last change, if it exists.
    fn read(
        &self,
        connection: &mut Self::Connection,
    ) -> impl Future<Output = Result<Option<(Bytes, i64)>, Self::Error>> + Send;

    /// Writes the key if it is still at `revision`, which is 0 for a missing key. Returns whether
    /// it did.
    fn write_if_unchanged(
        &self,
        connection: &mut Self::Connection,
        revision: i64,
        value: Bytes,
    ) -> impl Future<Output = Result<bool, Self::Error>> + Send;
}

#[derive(Debug, thiserror::Error)]
enum SyncError<E> {
    #[error("no response within {CALL_MAX:?}")]
    Timeout(#[from] Elapsed),
    #[error(transparent)]
    Store(E),
    #[error(transparent)]
    Format(DecodeError),
}

/// The link to the task that talks to the store.
#[derive(Default)]
pub(super) struct Sharing {
    /// Wakes the task after a change.
    changed: Notify,
    /// The count of changes that the store has; `None` while it is unreachable.
    stored: watch::Sender<Option<u64>>,
}

impl Sharing {
    /// Returns whether the store got this process's first `changes` changes in time.
    pub(super) async fn wait_until_stored(&self, changes: u64) -> bool {
        let mut stored = self.stored.subscribe();
        self.changed.notify_one();
        let waiting = async { stored.wait_for(|it| *it >= Some(changes)).await.is_ok() };
        timeout(SHARING_MAX, waiting).await == Ok(true)
    }
}

impl Manual {
    /// Whether the store is reachable; `None` if breakers are not shared.
    #[must_use]
    pub fn is_in_sync(&self) -> Option<bool> {
        self.sharing.as_ref().map(|it| it.stored.borrow().is_some())
    }

    /// Completes when the next attempt to reach the store ends, well or not, or after a short time.
    /// Call it before [`Manual::share_through`], so that a new replica does not serve a tripped client.
    pub fn first_sync(&self) -> impl Future<Output = ()> + use<> {
        let stored = self.sharing.as_ref().map(|it| it.stored.subscribe());
        async move {
            if let Some(mut stored) = stored {
                let _ = timeout(FIRST_SYNC_MAX, stored.changed()).await;
            }
        }
    }

    /// Uses `endpoints` in turn until it is dropped. Returns at once if breakers are not shared.
    pub async fn share_through<S: SharedStore>(&self, endpoints: &[S]) {
        let Some(sharing) = &self.sharing else {
            return;
        };
        for (attempt, store) in endpoints.iter().cycle().enumerate() {
            let Err(error) = self.follow(store, sharing).await;
            if sharing.stored.send_replace(None).is_some() || attempt == 0 {
                tracing::warn!(
                    endpoint = store.url(),
                    reason = error.to_string(),
                    "cannot share breakers; this replica keeps its own until the store is back"
                );
            }
            sleep(RETRY_AFTER).await;
        }
    }

    async fn follow<S: SharedStore>(
        &self,
        store: &S,
        sharing: &Sharing,
    ) -> Result<Infallible, SyncError<S::Error>> {
        let connected = timeout(CALL_MAX, store.connect()).await?;
        let mut connection = connected.map_err(SyncError::Store)?;
        loop {
            let changes = timeout(CALL_MAX, self.sync(store, &mut connection)).await??;
            if sharing.stored.send_replace(Some(changes)).is_none() {
                tracing::info!("breakers are shared with the other replicas");
            }
            let _ = timeout(POLL, sharing.changed.notified()).await;
        }
    }

    /// Returns the count of this replica's changes that the store now has.
    async fn sync<S: SharedStore>(
        &self,
        store: &S,
        connection: &mut S::Connection,
    ) -> Result<u64, SyncError<S::Error>> {
        loop {
            let (stored, revision) = match store.read(connection).await.map_err(SyncError::Store)? {
                None => (Records::default(), 0),
                Some((value, revision)) => match Records::decode(&value) {
                    // A newer release is using the value, so it must not be overwritten. A damaged
                    // value counts as empty instead, and is replaced by this replica's records.
                    Err(newer @ DecodeError::Newer(_)) => return Err(SyncError::Format(newer)),
                    decoded => (decoded.unwrap_or_default(), revision),
                },
            };
            let (merged, changes) = self.merge(&stored);
            if merged == stored {
                return Ok(changes);
            }
            // If another replica has written meanwhile, the loop reads and merges again.
            let written = store.write_if_unchanged(connection, revision, merged.encode().into());
            if written.await.map_err(SyncError::Store)? {
                return Ok(changes);
            }
        }
    }
}
