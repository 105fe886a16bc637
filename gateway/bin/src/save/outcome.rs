//! What becomes of a saved deletion: it is kept, discarded, or kept and verified later.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use sluice_core::runtime::clock;
use tokio::time::Instant;

use crate::Bin;
use crate::bin::Live;
use crate::disk::{Saved, Store};
use crate::doubt::{Doubt, all_remain};
use crate::error::SaveError;
use crate::recent::Key;
use crate::target::Target;

/// An apiserver abandons a request after a minute, so by then a deletion has happened or never will.
const SETTLED_AFTER: Duration = Duration::from_secs(65);

/// Deletions that wait to be verified. Any more stay in the bin, whether they happened or not.
const DOUBTS_MAX: usize = 20_000;

/// The result of saving. If it is dropped, as when the client goes away, the deletion may still
/// happen: it is kept and verified later.
pub(crate) struct Outcome {
    pub(crate) failure: Option<SaveError>,
    pub(crate) has_seen_target: bool,
    pub(super) saved: Option<Saved>,
    target: Target,
    uids: HashSet<Key>,
    store: Arc<Store>,
    live: Arc<Live>,
}

impl Outcome {
    pub(super) fn new(bin: &Bin, target: Target, uids: HashSet<Key>) -> Self {
        Outcome {
            failure: None,
            has_seen_target: false,
            saved: None,
            target,
            uids,
            store: Arc::clone(&bin.store),
            live: Arc::clone(&bin.live),
        }
    }

    /// The deletion has happened.
    pub(crate) async fn keep(mut self) {
        if let Some(saved) = self.saved.take() {
            saved.keep(clock::wall());
            self.store.sweep().await;
        }
    }

    /// The deletion has not happened.
    pub(crate) async fn discard(mut self) {
        self.saved = None;
        self.store.sweep().await;
    }

    /// The request is over, but may have deleted something although it failed.
    pub(crate) async fn verify_now(self, bin: &Bin) {
        if self.saved.is_some() && all_remain(&*bin.cluster, &self.target, &self.uids).await {
            self.discard().await;
        }
    }
}

impl Drop for Outcome {
    fn drop(&mut self) {
        let Some(saved) = self.saved.take() else {
            return;
        };
        let (name, ticket) = saved.keep(clock::wall());
        let mut doubts = self.live.doubts.lock();
        if doubts.len() < DOUBTS_MAX {
            doubts.push_back(Doubt {
                due: Instant::now() + SETTLED_AFTER,
                name,
                ticket,
                target: self.target.clone(),
                uids: std::mem::take(&mut self.uids),
            });
        }
    }
}
