//! Merges concurrent reviews of the same key into one, and limits how many run at once.
//!
//! Each review runs in its own task, so it finishes even if all its callers disconnect. Its result
//! is then still cached, and a rejection still counts against its source. moka's own deduplication
//! is not used: it runs in the first caller's future, and panics after 200 such callers were
//! dropped.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use sluice_core::runtime::clock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::review::{REVIEW_WAIT, ReviewError, ReviewerOutage};

/// The longest wait for a permit, which equals the timeout of a review.
const WAIT_MAX: Duration = Duration::from_secs(5);

#[derive(Clone)]
struct Flight<V> {
    started: Instant,
    result: Shared<BoxFuture<'static, Result<V, ReviewError>>>,
}

/// The reviews in progress, by key.
pub(super) struct SingleFlight<K, V> {
    running: Arc<Mutex<HashMap<K, Flight<V>>>>,
    permits: Arc<Semaphore>,
}

impl<K, V> SingleFlight<K, V>
where
    K: Clone + Eq + Hash + Send + 'static,
    V: Clone + Send + Sync + 'static,
{
    pub(super) fn new(concurrency: usize) -> Self {
        SingleFlight {
            running: Arc::default(),
            permits: Arc::new(Semaphore::new(concurrency)),
        }
    }

    /// Joins the review in progress for `key`, or starts `review`.
    ///
    /// `review` needs its own timeout. It should check the cache first, because another review may
    /// have finished during the wait for a permit.
    pub(super) async fn run(
        &self,
        key: K,
        review: impl Future<Output = Result<V, ReviewError>> + Send + 'static,
    ) -> Result<V, ReviewError> {
        let found = self.running.lock().get(&key).cloned();
        if let Some(flight) = found {
            return flight.result.await;
        }
        // Wait before spawning, so that a caller who disconnects leaves no task behind.
        let permit =
            tokio::time::timeout(WAIT_MAX, Arc::clone(&self.permits).acquire_owned()).await;
        let Ok(Ok(permit)) = permit else {
            return Err(ReviewerOutage("too many reviews are in progress".to_owned()).into());
        };
        // `start` looks up the key again: another caller may have started it during the wait.
        self.start(key, review, permit).result.await
    }

    /// As [`SingleFlight::run`], but fails once the review has taken [`REVIEW_WAIT`]. It goes on,
    /// and delays no further request.
    pub(super) async fn run_briefly(
        &self,
        key: K,
        review: impl Future<Output = Result<V, ReviewError>> + Send + 'static,
    ) -> Result<V, ReviewError> {
        let started = self.running.lock().get(&key).map(|flight| flight.started);
        let deadline = started.unwrap_or_else(clock::now) + REVIEW_WAIT;
        let result = tokio::time::timeout_at(deadline.into(), self.run(key, review)).await;
        result.map_err(|_| ReviewerOutage(format!("no response within {REVIEW_WAIT:?}")))?
    }

    /// Starts `review`, unless one is in progress for `key` or no permit is free.
    pub(super) fn run_in_background(
        &self,
        key: K,
        review: impl Future<Output = Result<V, ReviewError>> + Send + 'static,
    ) {
        if let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() {
            self.start(key, review, permit);
        }
    }

    fn start(
        &self,
        key: K,
        review: impl Future<Output = Result<V, ReviewError>> + Send + 'static,
        permit: OwnedSemaphorePermit,
    ) -> Flight<V> {
        let start = |key: &K| {
            let (running, key) = (Arc::clone(&self.running), key.clone());
            let task = tokio::spawn(async move {
                let result = review.await;
                running.lock().remove(&key);
                drop(permit);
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
        self.running
            .lock()
            .entry(key)
            .or_insert_with_key(start)
            .clone()
    }
}
