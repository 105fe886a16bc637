//! The second half of a custom resource's proof: its definition has not changed since the list.
//!
//! After a change, an apiserver keeps open watches on the old schema for a second or more. Their
//! events have the right versions but lack new fields, so a revision alone proves nothing.

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::feed::{Definition, Feed};

#[derive(Default)]
pub(crate) struct DefinitionCheck {
    /// For the waiters of the next lookup. One that is already in flight is too early for them.
    next: Mutex<Option<watch::Sender<()>>>,
    requested: Notify,
    /// The definition's resource version when it was last found unchanged.
    confirmed: Mutex<Option<u64>>,
}

impl DefinitionCheck {
    /// Whether it was unchanged after this call began. `stored` is its version in the metastore.
    pub(super) async fn pass(&self, stored: Option<u64>) -> bool {
        if stored.is_some() && stored == *self.confirmed.lock() {
            return true;
        }
        let mut result = self.next.lock().get_or_insert_default().subscribe();
        self.request();
        result.changed().await.is_ok()
    }

    pub(crate) fn request(&self) {
        self.requested.notify_one();
    }

    /// Does the lookups one at a time. Returns when the definition differs from `listed`, which is
    /// `None` if the gateway could not read it yet.
    pub(crate) async fn until_changed(&self, feed: &Feed, mut listed: Option<Definition>) {
        *self.confirmed.lock() = listed.as_ref().and_then(Definition::revision);
        loop {
            self.requested.notified().await;
            // Dropping the sender fails its waiters.
            let waiters = self.next.lock().take().unwrap_or_default();
            let Some(endpoint) = feed.endpoint() else {
                continue;
            };
            let Ok(Some(current)) = Box::pin(feed.source(&endpoint).definition()).await else {
                continue;
            };
            if !listed
                .get_or_insert_with(|| current.clone())
                .has_spec_of(&current)
            {
                return;
            }
            *self.confirmed.lock() = current.revision();
            waiters.send_replace(());
        }
    }
}
