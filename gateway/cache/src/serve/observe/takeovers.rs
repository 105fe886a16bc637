//! Counts the open watches that the cache would have forwarded at first, and then taken over.

use std::sync::Arc;

use foldhash::HashMap;
use parking_lot::Mutex;
use sluice_core::body::BodyObserver;

use crate::feed::FeedKey;

/// By the key of the feed, which may start after the watch. An entry ends with its last watch.
#[derive(Default)]
pub(super) struct Takeovers(Mutex<HashMap<FeedKey, u64>>);

/// Counts one watch until its response is dropped.
pub(super) struct Takeover {
    all: Arc<Takeovers>,
    key: FeedKey,
}

impl Takeovers {
    pub(super) fn add(self: &Arc<Self>, key: FeedKey) -> Takeover {
        *self.0.lock().entry(key.clone()).or_default() += 1;
        Takeover {
            all: Arc::clone(self),
            key,
        }
    }

    pub(super) fn count(&self, key: &FeedKey) -> u64 {
        self.0.lock().get(key).copied().unwrap_or(0)
    }
}

impl BodyObserver for Takeover {
    fn ended(&mut self, _whole: bool) {}
}

impl Drop for Takeover {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        if let Some(watches) = all.get_mut(&self.key) {
            *watches -= 1;
            if *watches == 0 {
                all.remove(&self.key);
            }
        }
    }
}
