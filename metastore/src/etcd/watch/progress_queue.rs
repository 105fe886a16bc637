//! Sends progress notifications early, to speed up kube-apiserver's consistent lists.
//!
//! Before such a list, kube-apiserver gets the current revision by reading the missing key
//! `/registry/<resource>`. It then waits for its watch on `/registry/<resource>/` to catch up, but
//! requests progress only every 100 ms. That read therefore triggers a notification on those
//! watches, if they asked for notifications. One is legal at any time, so clients need no change.
//!
//! This starts with the first progress request from any client, which shows that lists are waiting.
//! A kube-apiserver with `ConsistentListFromCache` off never sends one, and sees etcd's behavior.
//!
//! Each watch is in the table once, and has at most one notification pending.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::KeyRange;

/// A listener's watches by their prefix, without its trailing slash.
#[derive(Default)]
pub(crate) struct ProgressPushes {
    by_key: Mutex<HashMap<Bytes, Vec<RegisteredWatch>>>,
    /// Whether any client has requested progress.
    is_awaited: AtomicBool,
}

/// A watch in the table. Its ID is unique only within its stream, which the queue identifies.
struct RegisteredWatch {
    id: i64,
    queue: Arc<ProgressQueue>,
}

/// The watches of one stream that are due a progress notification.
#[derive(Default)]
pub(crate) struct ProgressQueue {
    pending: Mutex<Vec<i64>>,
    wake: Notify,
}

impl ProgressPushes {
    /// Enables early notifications, after a progress request.
    pub(crate) fn begin(&self) {
        self.is_awaited.store(true, Ordering::Relaxed);
    }

    /// Queues a notification for the watches on the prefix `key`, and returns their number.
    pub(crate) fn touch(&self, key: &[u8]) -> usize {
        if !self.is_awaited.load(Ordering::Relaxed) {
            return 0;
        }
        let by_key = self.by_key.lock();
        let Some(watches) = by_key.get(without_slash(key)) else {
            return 0;
        };
        for watch in watches {
            watch.queue.add(watch.id);
        }
        watches.len()
    }

    /// Registers a watch if its range has an end, and returns the key for
    /// [`ProgressPushes::leave`].
    pub(crate) fn enter(
        &self,
        range: &KeyRange,
        id: i64,
        progress_queue: &Arc<ProgressQueue>,
    ) -> Option<Bytes> {
        let KeyRange::Between(start, _) = range else {
            return None;
        };
        let key = start.slice_ref(without_slash(start));
        let mut by_key = self.by_key.lock();
        by_key
            .entry(key.clone())
            .or_default()
            .push(RegisteredWatch {
                id,
                queue: Arc::clone(progress_queue),
            });
        Some(key)
    }

    /// Unregisters a watch.
    pub(crate) fn leave(&self, key: &Bytes, id: i64, progress_queue: &Arc<ProgressQueue>) {
        let mut by_key = self.by_key.lock();
        if let Some(watches) = by_key.get_mut(key) {
            watches.retain(|watch| watch.id != id || !Arc::ptr_eq(&watch.queue, progress_queue));
            if watches.is_empty() {
                by_key.remove(key);
            }
        }
    }
}

impl ProgressQueue {
    pub(crate) fn add(&self, id: i64) {
        let mut pending = self.pending.lock();
        if !pending.contains(&id) {
            pending.push(id);
        }
        drop(pending);
        self.wake.notify_one();
    }

    /// Waits until a notification is queued. Cancel-safe.
    pub(crate) async fn waited(&self) {
        self.wake.notified().await;
    }

    /// Takes the IDs queued since the last call.
    pub(crate) fn take(&self) -> Vec<i64> {
        std::mem::take(&mut *self.pending.lock())
    }
}

fn without_slash(key: &[u8]) -> &[u8] {
    key.strip_suffix(b"/").unwrap_or(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn point_read_notifies_only_the_watches_on_its_prefix() {
        let progress_pushes = ProgressPushes::default();
        let pods = Arc::new(ProgressQueue::default());
        let configs = Arc::new(ProgressQueue::default());
        let key = progress_pushes
            .enter(&KeyRange::prefix(b"/registry/pods/"), 3, &pods)
            .expect("a prefix");
        progress_pushes.enter(&KeyRange::prefix(b"/registry/configmaps/"), 3, &configs);
        assert_eq!(
            progress_pushes.touch(b"/registry/pods"),
            0,
            "nobody asked yet"
        );
        progress_pushes.begin();
        assert_eq!(progress_pushes.touch(b"/registry/pods"), 1);
        assert_eq!(progress_pushes.touch(b"/registry/pods"), 1);
        assert_eq!(progress_pushes.touch(b"/registry/pod"), 0);
        assert_eq!((pods.take(), configs.take()), (vec![3], vec![]));
        progress_pushes.leave(&key, 3, &pods);
        assert_eq!(progress_pushes.touch(b"/registry/pods"), 0);
        assert!(
            progress_pushes.by_key.lock().len() == 1,
            "a prefix without watches is forgotten"
        );
    }

    #[test]
    fn single_key_watch_is_not_registered() {
        let progress_queue = Arc::new(ProgressQueue::default());
        let key = KeyRange::Key(Bytes::from_static(b"/registry/pods"));
        assert_eq!(
            ProgressPushes::default().enter(&key, 0, &progress_queue),
            None
        );
    }
}
