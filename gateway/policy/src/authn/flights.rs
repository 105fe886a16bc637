//! Questions on their way to a cluster: one for all who ask the same, and so many at once.
//!
//! Each has a task of its own and is seen through whoever leaves, so that its answer is kept and a
//! refusal is paid for. A cache's own single flight runs in its first asker's future instead, and moka's
//! panics when two hundred of those have left. Who waits for a place does so in its own future.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::review::{ReviewerOutage, Unjudged};

/// For a place: as long as a review may take.
const WAIT_MAX: Duration = Duration::from_secs(5);

type Flight<V> = Shared<BoxFuture<'static, Result<V, Unjudged>>>;

/// See the module.
pub(super) struct Flights<K, V> {
    flying: Arc<Mutex<HashMap<K, Flight<V>>>>,
    places: Arc<Semaphore>,
}

impl<K, V> Flights<K, V>
where
    K: Clone + Eq + Hash + Send + 'static,
    V: Clone + Send + Sync + 'static,
{
    pub(super) fn new(at_once: usize) -> Self {
        Flights {
            flying: Arc::default(),
            places: Arc::new(Semaphore::new(at_once)),
        }
    }

    /// The answer of the question under way about `key`, or else of `asking`. That has to end by
    /// itself, and to look first whether the answer has come while it waited.
    pub(super) async fn share(
        &self,
        key: K,
        asking: impl Future<Output = Result<V, Unjudged>> + Send + 'static,
    ) -> Result<V, Unjudged> {
        let found = self.flying.lock().get(&key).cloned();
        if let Some(flight) = found {
            return flight.await;
        }
        let place = tokio::time::timeout(WAIT_MAX, Arc::clone(&self.places).acquire_owned()).await;
        let Ok(Ok(place)) = place else {
            return Err(ReviewerOutage("too many reviews are in progress".to_owned()).into());
        };
        self.begin(key, asking, place).await
    }

    fn begin(
        &self,
        key: K,
        asking: impl Future<Output = Result<V, Unjudged>> + Send + 'static,
        place: OwnedSemaphorePermit,
    ) -> Flight<V> {
        let begin = |key: &K| {
            let (flying, key) = (Arc::clone(&self.flying), key.clone());
            let task = tokio::spawn(async move {
                let answer = asking.await;
                flying.lock().remove(&key);
                drop(place);
                answer
            });
            task.map(|ended| ended.map_err(|error| ReviewerOutage(error.to_string()))?)
                .boxed()
                .shared()
        };
        self.flying
            .lock()
            .entry(key)
            .or_insert_with_key(begin)
            .clone()
    }
}
