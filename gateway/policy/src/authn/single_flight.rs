//! Merges concurrent reviews of the same key into one, and limits how many run at once.
//!
//! Each review runs in its own task, so it finishes even if all its callers disconnect. Its result
//! is then still cached, and a rejection still counts against its source. moka's own deduplication
//! is not used: it runs in the first caller's future, and panics after 200 such callers were
//! dropped.
//!
//! Each client has a share of the permits, because its reviews can hang while those of others do not.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use sluice_core::runtime::clock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::review::{REVIEW_TIMEOUT, ReviewError, ReviewerOutage};

/// How many clients can use their whole share at once.
const SHARES: usize = 8;

/// One permit of the client's share, and one of the total.
type Permits = [OwnedSemaphorePermit; 2];

#[derive(Clone)]
struct Flight<V> {
    started: Instant,
    result: Shared<BoxFuture<'static, Result<V, ReviewError>>>,
}

/// The reviews in progress, by key.
pub(super) struct SingleFlight<K, V> {
    running: Arc<Mutex<HashMap<K, Flight<V>>>>,
    permits: Arc<Semaphore>,
    /// Bounded by the clients that run a review or wait for one.
    shares: Mutex<HashMap<String, Weak<Semaphore>>>,
    per_client: usize,
}

impl<K, V> SingleFlight<K, V>
where
    K: Clone + Eq + Hash + Send + 'static,
    V: Clone + Send + Sync + 'static,
{
    pub(super) fn new(per_client: usize) -> Self {
        SingleFlight {
            running: Arc::default(),
            permits: Arc::new(Semaphore::new(per_client * SHARES)),
            shares: Mutex::default(),
            per_client,
        }
    }

    /// Joins the review in progress for `key`, or starts `review`.
    ///
    /// `review` needs its own timeout. It should check the cache first, because another review may
    /// have finished during the wait for a permit.
    ///
    /// With a `limit`, this fails once the review has taken that long. The review goes on, and delays
    /// no further request.
    pub(super) async fn run(
        &self,
        key: K,
        client: &str,
        limit: Option<Duration>,
        review: impl Future<Output = Result<V, ReviewError>> + Send + 'static,
    ) -> Result<V, ReviewError> {
        let arrived = clock::now();
        let found = self.running.lock().get(&key).cloned();
        let flight = match found {
            Some(flight) => flight,
            None => {
                // Wait before spawning, so that a caller who disconnects leaves no task behind.
                let acquiring =
                    tokio::time::timeout(limit.unwrap_or(REVIEW_TIMEOUT), self.acquire(client));
                let Ok(Some(permits)) = acquiring.await else {
                    return Err(
                        ReviewerOutage("too many reviews are in progress".to_owned()).into(),
                    );
                };
                // `start` looks up the key again: another caller may have started it during the wait.
                self.start(key, review, permits)
            }
        };
        let Some(limit) = limit else {
            return flight.result.await;
        };
        // The limit counts from the start of the review, or from this call if that is earlier. A
        // review that hangs therefore delays only the requests that arrive within its limit.
        let deadline = flight.started.min(arrived) + limit;
        let result = tokio::time::timeout_at(deadline.into(), flight.result).await;
        result.map_err(|_| ReviewerOutage(format!("no response within {limit:?}")))?
    }

    /// Starts `review`, unless one is in progress for `key` or no permit is free.
    pub(super) fn run_in_background(
        &self,
        key: K,
        client: &str,
        review: impl Future<Output = Result<V, ReviewError>> + Send + 'static,
    ) {
        if let Ok(own) = self.share(client).try_acquire_owned()
            && let Ok(shared) = Arc::clone(&self.permits).try_acquire_owned()
        {
            self.start(key, review, [own, shared]);
        }
    }

    async fn acquire(&self, client: &str) -> Option<Permits> {
        // The client's own permit comes first, so that a client which has used up its share holds
        // none of the total while it waits.
        let own = self.share(client).acquire_owned().await.ok()?;
        Some([own, Arc::clone(&self.permits).acquire_owned().await.ok()?])
    }

    fn share(&self, client: &str) -> Arc<Semaphore> {
        let mut shares = self.shares.lock();
        if let Some(share) = shares.get(client).and_then(Weak::upgrade) {
            return share;
        }
        // Unused shares are removed only when the map would have to grow.
        if shares.len() == shares.capacity() {
            shares.retain(|_, share| share.strong_count() > 0);
        }
        let share = Arc::new(Semaphore::new(self.per_client));
        shares.insert(client.to_owned(), Arc::downgrade(&share));
        share
    }

    fn start(
        &self,
        key: K,
        review: impl Future<Output = Result<V, ReviewError>> + Send + 'static,
        permits: Permits,
    ) -> Flight<V> {
        let start = |key: &K| {
            let running = Arc::clone(&self.running);
            let key = key.clone();
            let task = tokio::spawn(async move {
                let result = review.await;
                running.lock().remove(&key);
                drop(permits);
                result
            });
            let result = task
                .map(|joined| joined.map_err(|error| ReviewerOutage(error.to_string()))?)
                .boxed()
                .shared();
            Flight {
                started: clock::now(),
                result,
            }
        };
        // The task is spawned under the lock, so it cannot remove its entry before that is
        // inserted.
        self.running
            .lock()
            .entry(key)
            .or_insert_with_key(start)
            .clone()
    }
}
