//! Keeps an in-memory view of a key range current: loads it once, then applies events in revision
//! order.
//!
//! Writers await [`Follower::reached`] before responding, so a new role or CRD applies to the
//! client's next request. A view that falls behind the compact revision is reloaded. Nothing is
//! queued, because the watcher is a cursor into the store's history.

use std::sync::Arc;

use sluice_metastore::events::{Change, Watch, Watcher};
use sluice_metastore::read::Range;
use sluice_metastore::store::Store;
use sluice_metastore::{Error, KeyRange, Record, Revision};
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;

/// The state that a [`Follower`] maintains. Both methods must publish their result before
/// returning.
pub(crate) trait View: Send + 'static {
    /// Replaces the contents with `records`.
    fn reset(&mut self, records: &[Record]);
    /// Applies `changes` in order.
    fn apply(&mut self, changes: &[Change]);
}

/// A handle to the task that updates a view. The task stops when this is dropped or the store
/// closes.
#[derive(Debug)]
pub(crate) struct Follower {
    reached: watch::Receiver<Revision>,
    wake: Arc<Notify>,
    task: AbortHandle,
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Follower {
    /// Loads the view and spawns its task. The view is complete when this returns.
    ///
    /// # Errors
    /// Any error from reading or watching the store.
    pub(crate) fn spawn<V: View>(
        store: Store,
        range: KeyRange,
        mut view: V,
    ) -> Result<Follower, Error> {
        let (watcher, loaded) = load(&store, &range, &mut view)?;
        let (progress, reached) = watch::channel(loaded);
        let wake = Arc::new(Notify::new());
        let follow_task = FollowTask {
            store,
            range,
            watcher,
            progress,
            wake: Arc::clone(&wake),
        };
        let task = tokio::spawn(follow_task.run(view)).abort_handle();
        Ok(Follower {
            reached,
            wake,
            task,
        })
    }

    /// Waits until the view includes `revision`, which must already be visible in the store, or
    /// until the task stops.
    pub(crate) async fn reached(&self, revision: Revision) {
        let mut reached = self.reached.clone();
        while *reached.borrow_and_update() < revision {
            self.wake.notify_one();
            if reached.changed().await.is_err() {
                return;
            }
        }
    }
}

fn load(
    store: &Store,
    range: &KeyRange,
    view: &mut impl View,
) -> Result<(Watcher, Revision), Error> {
    let result = store.range(&Range::of(range.clone()))?;
    let watcher = store.watch(Watch {
        range: range.clone(),
        start: Some(result.revision.next()),
        want_previous: false,
    })?;
    view.reset(&result.records);
    Ok((watcher, result.revision))
}

struct FollowTask {
    store: Store,
    range: KeyRange,
    watcher: Watcher,
    progress: watch::Sender<Revision>,
    wake: Arc<Notify>,
}

impl FollowTask {
    async fn run(mut self, mut view: impl View) {
        loop {
            let polled = tokio::select! {
                biased;
                // Cancel safe: undelivered events stay with the watcher.
                batch = self.watcher.next() => batch.map(Some),
                // A caller is waiting for a revision that may have no events in this range.
                () = self.wake.notified() => self.watcher.poll_now(),
            };
            match polled {
                Ok(batch) => {
                    let events = batch.into_iter().flat_map(|batch| batch.events);
                    let changes: Vec<Change> = events.map(|event| event.change).collect();
                    if !changes.is_empty() {
                        view.apply(&changes);
                    }
                    self.progress.send_replace(self.watcher.through());
                }
                Err(Error::Compacted { .. }) => match load(&self.store, &self.range, &mut view) {
                    Ok((again, loaded)) => {
                        self.watcher = again;
                        self.progress.send_replace(loaded);
                    }
                    Err(error) => {
                        tracing::warn!(%error, "stopped updating the cached view of the store");
                        return;
                    }
                },
                // The store accepts no more writes, so the published view stays correct.
                Err(error) => {
                    tracing::debug!(%error, "the store stopped; closing its cached view");
                    return;
                }
            }
        }
    }
}
