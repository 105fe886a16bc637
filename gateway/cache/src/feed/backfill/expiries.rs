//! The newest revision for which each node has been sent a 410, after a review.
//!
//! After a restart of the whole control plane, dozens of each node's watches have expired, and each
//! is reviewed again when it lists. Another 410 for that revision or an older one reveals nothing
//! new to the node, so it needs no review.

use std::sync::Arc;

use foldhash::HashMap;
use parking_lot::Mutex;
use sluice_core::runtime::bounds::Bound;
use tokio::sync::OwnedMutexGuard;

/// Three times the nodes that Kubernetes supports. Forgetting one costs a review.
const NODES_MAX: usize = 15_000;

#[derive(Default)]
pub(crate) struct SentExpiries(Mutex<HashMap<String, Arc<tokio::sync::Mutex<u64>>>>);

impl SentExpiries {
    pub(super) fn clear(&self) {
        *self.0.lock() = HashMap::default();
    }

    /// A node's watches arrive together. One holds this during its review, and the others wait.
    pub(crate) async fn lock(&self, user: &str) -> OwnedMutexGuard<u64> {
        let newest = {
            let mut nodes = self.0.lock();
            if nodes.len() >= NODES_MAX {
                Bound::ExpiredNodes.hit(NODES_MAX);
                nodes.clear();
            }
            Arc::clone(nodes.entry(user.to_owned()).or_default())
        };
        newest.lock_owned().await
    }
}
