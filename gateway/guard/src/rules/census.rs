//! Shares the lists of a limit's objects among the deletions that wait for them.
//!
//! One list of a resource runs at a time. It serves only deletions that arrived before it began, so
//! sharing never makes a population older than the request that needs it.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::Mutex;
use sluice_core::runtime::clock;

use super::reader::ReadError;

/// A failure is shared too, or a queue of deletions would wait for one timeout after another.
type Uids = Result<Arc<HashSet<String>>, ReadError>;

/// A list that has ended.
struct Listed {
    began: Instant,
    uids: Uids,
}

/// The last list. Locked while the next one runs.
type Last = tokio::sync::Mutex<Option<Listed>>;

/// By the path of a resource. Bounded by the deletions that are waiting.
#[derive(Default)]
pub(super) struct Census(Mutex<HashMap<String, Weak<Last>>>);

impl Census {
    /// If the caller whose `list` runs is cancelled, the next one runs its own.
    pub(super) async fn take(&self, path: String, list: impl Future<Output = Uids>) -> Uids {
        let arrived = clock::now();
        let last = self.join(path);
        let mut last = last.lock().await;
        match &*last {
            Some(Listed { began, uids }) if *began > arrived => uids.clone(),
            _ => {
                let began = clock::now();
                let uids = list.await;
                last.insert(Listed { began, uids }).uids.clone()
            }
        }
    }

    fn join(&self, path: String) -> Arc<Last> {
        let mut all = self.0.lock();
        all.retain(|_, last| last.strong_count() > 0);
        let known = all.entry(path).or_default();
        let last = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&last);
        last
    }
}
