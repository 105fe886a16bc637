//! What a feed holds between two relists: objects, recent changes and watchers.
//!
//! Invariant: the objects are the resource's exact state at `revision`, and the ring has every
//! change from its floor up to there.

mod blocks;
mod events;
mod ring;
mod snapshot;
mod store;
mod watchers;

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::HeaderValue;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::budget::Budget;
use crate::codec::{Codec, Event, Malformed};
use crate::object::Object;
use crate::selector::Selector;
use blocks::Blocks;
use events::EventFrame;
use ring::Ring;
use watchers::{Wakeups, Watchers};

pub(crate) use blocks::Block;
pub use ring::Change;
pub(crate) use snapshot::{Items, Snapshot};
pub(crate) use store::{Objects, Store};
pub(crate) use watchers::Watcher;

/// How long a revision is listed after it was current. Far below etcd's five minutes, so that the
/// cache does not serve what an apiserver would report as compacted.
const EXACT_FOR: Duration = Duration::from_secs(60);

/// Changes that one request may undo to reach an older revision: about 20 ms of work.
const UNDO_MAX: usize = 20_000;

/// Older revisions that are kept ready for their next page.
const REWOUND_MAX: usize = 8;

/// Changes that one watcher looks at while it holds the lock.
const SCAN_MAX: usize = 1024;

struct State {
    revision: u64,
    store: Store,
    ring: Ring,
    watchers: Watchers,
    /// The revision at each recent tick, oldest first.
    recent: VecDeque<(Instant, u64)>,
    is_retired: bool,
}

pub(crate) struct Contents {
    pub(crate) codec: Arc<Codec>,
    /// The apiserver's warnings for this resource, such as its deprecation.
    pub(crate) warnings: Vec<HeaderValue>,
    pub(crate) blocks: Blocks,
    /// Cancelled when the feed has given these contents up.
    pub(crate) retired: CancellationToken,
    state: RwLock<State>,
    progress: watch::Sender<u64>,
    rewound: Mutex<VecDeque<(u64, Objects)>>,
    budget: Arc<Budget>,
}

/// Where a watch begins.
#[derive(Clone, Copy)]
pub(crate) enum WatchStart {
    Now,
    WithSnapshot,
    After(u64),
}

#[derive(Debug, Default)]
pub(crate) struct Sizes {
    pub(crate) objects: u64,
    pub(crate) raw_bytes: u64,
    pub(crate) held_bytes: u64,
    pub(crate) ring_bytes: u64,
    pub(crate) compressed_bytes: u64,
    pub(crate) watchers: u64,
}

/// The ring has dropped changes that a watcher has not seen.
pub(crate) struct Overtaken;

impl Contents {
    pub(crate) fn new(
        codec: Arc<Codec>,
        warnings: Vec<HeaderValue>,
        (store, revision): (Store, u64),
        budget: &Arc<Budget>,
        now: Instant,
    ) -> Arc<Self> {
        let contents = Arc::new(Contents {
            codec,
            warnings,
            blocks: Blocks::new(budget),
            retired: CancellationToken::new(),
            state: RwLock::new(State {
                revision,
                store: store.loaded(),
                ring: Ring::new(budget, revision),
                watchers: Watchers::default(),
                recent: VecDeque::new(),
                is_retired: false,
            }),
            progress: watch::Sender::new(revision),
            rewound: Mutex::default(),
            budget: Arc::clone(budget),
        });
        contents.tick(now);
        contents
    }

    pub(crate) fn revision(&self) -> u64 {
        self.state.read().revision
    }

    /// Returns when the contents have reached `revision`.
    pub(crate) async fn reached(&self, revision: u64) {
        // The sender lives in `self`, so this cannot fail.
        let _ = self
            .progress
            .subscribe()
            .wait_for(|it| *it >= revision)
            .await;
    }

    /// Applies an event of the feed. An error means that the contents are no longer exact.
    pub(crate) fn apply(&self, event: Event, now: Instant) -> Result<(), Malformed> {
        let (object, is_deleted) = match event {
            Event::Put(object) => (object, false),
            Event::Deleted(object) => (object, true),
            Event::Bookmark(revision) => {
                self.advance(revision);
                return Ok(());
            }
        };
        let revision = object.resource_version();
        let mut wakeups = Wakeups::default();
        {
            let state = &mut *self.state.write();
            if revision <= state.revision {
                return Err(Malformed::new("an event is older than the cache"));
            }
            let (old, new) = if is_deleted {
                let old = state.store.remove(&self.codec, &object.key);
                let old = old.ok_or_else(|| Malformed::new("an unknown object was deleted"))?;
                (Some(old), None)
            } else {
                (state.store.put(&self.codec, &object), Some(object))
            };
            let change = Change {
                old,
                new,
                revision,
                at: now,
            };
            let position = state.ring.next_position();
            state
                .watchers
                .notify(&self.codec, &change, position, &mut wakeups);
            state.ring.push(change);
            state.revision = revision;
        }
        self.publish(revision);
        wakeups.wake();
        Ok(())
    }

    /// Records that nothing has changed up to `revision`. The caller must have proof of that.
    pub(crate) fn advance(&self, revision: u64) {
        if revision > self.revision() {
            let mut state = self.state.write();
            state.revision = state.revision.max(revision);
            drop(state);
            self.publish(revision);
        }
    }

    fn publish(&self, revision: u64) {
        self.progress.send_if_modified(|published| {
            let is_newer = revision > *published;
            *published = revision.max(*published);
            is_newer
        });
    }

    /// Drops what has aged. Called about once a second.
    pub(crate) fn tick(&self, now: Instant) {
        let mut state = self.state.write();
        state.ring.trim(now);
        let revision = state.revision;
        state.recent.push_back((now, revision));
        let is_old = |(at, _): &(Instant, u64)| now.saturating_duration_since(*at) > EXACT_FOR;
        while state.recent.front().is_some_and(is_old) {
            state.recent.pop_front();
        }
        let (oldest, raw_bytes) = (state.oldest_exact(), state.store.raw_bytes());
        drop(state);
        self.rewound
            .lock()
            .retain(|(revision, _)| *revision >= oldest);
        self.blocks.sweep(raw_bytes, now);
    }

    /// Frees the objects and refuses new reads. Watchers can still read what is in the ring.
    pub(crate) fn retire(&self, now: Instant) {
        let mut state = self.state.write();
        state.is_retired = true;
        let store = std::mem::replace(&mut state.store, Store::new(&self.budget));
        drop(state);
        drop(store);
        self.rewound.lock().clear();
        self.blocks.sweep(0, now);
        self.retired.cancel();
    }

    /// Ends every open watch once it has sent its pending events.
    pub(crate) fn end_watches(&self) {
        self.state.read().watchers.end_all();
    }

    /// Frees the ring, which a stalled watcher of retired contents would otherwise keep.
    pub(crate) fn clear_ring(&self) {
        self.state.write().ring.clear();
    }

    pub(crate) fn get(&self, key: &str) -> Option<Arc<Object>> {
        self.state.read().store.objects().get(key).cloned()
    }

    /// All objects and their revision.
    pub(crate) fn objects(&self) -> Option<(Objects, u64)> {
        let state = self.state.read();
        (!state.is_retired).then(|| (state.store.objects().clone(), state.revision))
    }

    /// The changes after `after` up to `through`; `None` if some are gone.
    pub(crate) fn changes(&self, after: u64, through: u64) -> Option<Vec<Change>> {
        let state = self.state.read();
        let changes = state.ring.since(state.ring.position_after(after)?)?;
        Some(
            changes
                .take_while(|it| it.revision <= through)
                .cloned()
                .collect(),
        )
    }

    /// The state now or at an `exact` revision, from the key `start` on.
    pub(crate) fn snapshot(
        &self,
        selector: &Selector,
        start: &str,
        exact: Option<u64>,
    ) -> Option<Snapshot> {
        let state = self.state.read();
        let mut snapshot = state.snapshot(selector, start)?;
        let Some(revision) = exact else {
            return Some(snapshot);
        };
        if !(state.oldest_exact()..=state.revision).contains(&revision) {
            return None;
        }
        snapshot.revision = revision;
        let newer = state.ring.since(state.ring.position_after(revision)?)?;
        if newer.len() == 0 {
            return Some(snapshot);
        }
        snapshot.candidates = None;
        if let Some((_, objects)) = self.rewound.lock().iter().find(|it| it.0 == revision) {
            snapshot.objects = objects.clone();
            return Some(snapshot);
        }
        let newer: Vec<Change> = (newer.len() <= UNDO_MAX).then(|| newer.cloned().collect())?;
        drop(state);
        for change in newer.into_iter().rev() {
            match (change.old, change.new) {
                (Some(old), _) => snapshot.objects.insert(Arc::clone(&old.key), old),
                (None, Some(new)) => snapshot.objects.remove(&new.key),
                (None, None) => None,
            };
        }
        let mut rewound = self.rewound.lock();
        rewound.push_front((revision, snapshot.objects.clone()));
        rewound.truncate(REWOUND_MAX);
        Some(snapshot)
    }

    /// Registers a watcher. `None` if the changes that it starts with are gone.
    pub(crate) fn watch(
        &self,
        selector: Arc<Selector>,
        start: WatchStart,
    ) -> Option<(Arc<Watcher>, Option<Snapshot>)> {
        let state = &mut *self.state.write();
        let (position, snapshot) = match start {
            _ if state.is_retired => return None,
            WatchStart::Now => (None, None),
            WatchStart::WithSnapshot => (None, state.snapshot(&selector, "")),
            WatchStart::After(revision) => (Some(state.ring.position_after(revision)?), None),
        };
        let position = position.filter(|it| *it < state.ring.next_position());
        Some((state.watchers.add(selector, position), snapshot))
    }

    pub(crate) fn unwatch(&self, watcher: &Arc<Watcher>) {
        self.state.write().watchers.remove(watcher);
    }

    /// A watcher's next events after revision `after`, up to about `bytes_max`. It can be empty.
    pub(crate) fn next_events(
        &self,
        watcher: &Watcher,
        after: u64,
        bytes_max: usize,
    ) -> Result<Bytes, Overtaken> {
        let state = self.state.read();
        let Some(mut position) = watcher.position() else {
            return Ok(Bytes::new());
        };
        let mut frame = EventFrame::new(&self.codec);
        for change in state.ring.since(position).ok_or(Overtaken)?.take(SCAN_MAX) {
            position += 1;
            if change.revision > after {
                frame.add(change, &watcher.selector);
            }
            if frame.len() >= bytes_max {
                break;
            }
        }
        watcher.set_position(Some(position).filter(|it| *it < state.ring.next_position()));
        Ok(frame.finish())
    }

    /// The revision up to which a watcher has had every event, if it has none pending.
    pub(crate) fn bookmark_for(&self, watcher: &Watcher) -> Option<u64> {
        let state = self.state.read();
        watcher.is_idle().then_some(state.revision)
    }

    pub(crate) fn sizes(&self) -> Sizes {
        let compressed_bytes = self.blocks.bytes();
        let state = self.state.read();
        Sizes {
            objects: state.store.objects().len() as u64,
            raw_bytes: state.store.raw_bytes(),
            held_bytes: state.store.held_bytes(),
            ring_bytes: state.ring.bytes(),
            compressed_bytes,
            watchers: state.watchers.len() as u64,
        }
    }
}

impl State {
    fn oldest_exact(&self) -> u64 {
        self.recent.front().map_or(self.revision, |(_, it)| *it)
    }

    fn snapshot(&self, selector: &Selector, start: &str) -> Option<Snapshot> {
        let keys = selector.keys(start);
        (!self.is_retired).then(|| Snapshot {
            revision: self.revision,
            objects: self.store.objects().clone(),
            candidates: self.store.candidates(selector, &keys),
            keys,
        })
    }
}
