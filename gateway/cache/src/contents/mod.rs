//! What a feed holds between two relists: objects, recent changes and watchers.
//!
//! Invariant: the objects are the resource's exact state at `revision`, and the ring has every
//! change from its floor up to there.
//!
//! The events of one etcd transaction share a revision, and nothing marks the last of them. A read
//! can therefore fall between two. The remaining ones are then marked as late, and a watch from
//! that revision begins with them.

mod bases;
mod blocks;
mod events;
mod history;
mod key_set;
mod recent_items;
mod ring;
mod snapshot;
mod store;
mod unsent;
mod wake_queue;
mod wakeups;
mod watchers;

#[cfg(test)]
mod difference_tests;
#[cfg(test)]
mod fault_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod workloads;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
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
use wakeups::Wakeups;
use watchers::{NextChange, Watchers};

pub use ring::Change;
pub(crate) use snapshot::{Items, Snapshot};
pub(crate) use store::{Objects, Store};
pub(crate) use unsent::{Responses, Unsent};
pub(crate) use wakeups::client_id;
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

/// The events of one transaction arrive back to back. After this pause it is taken as complete.
const TRANSACTION_PAUSE: Duration = Duration::from_millis(100);

/// Events are batched only while the ring covers so many batches, which leaves room for a burst.
const BATCHES_IN_RING_MIN: u32 = 20;

/// The newest revision that had an event.
struct Transaction {
    revision: u64,
    last_event_at: Instant,
    has_several_events: bool,
    /// A reader has been given its revision.
    is_exposed: AtomicBool,
}

/// The contents' revision at one call of [`Contents::tick`].
struct Tick {
    at: Instant,
    revision: u64,
}

struct State {
    revision: u64,
    newest: Option<Transaction>,
    store: Store,
    ring: Ring,
    watchers: Watchers,
    /// The revision at each recent tick, oldest first.
    recent: VecDeque<Tick>,
    is_retired: bool,
}

pub(crate) struct Contents {
    pub(crate) codec: Arc<Codec>,
    /// The apiserver's warnings for this resource, such as its deprecation.
    pub(crate) warnings: Vec<HeaderValue>,
    pub(crate) blocks: Blocks,
    /// Whether the feed's apiserver compresses streaming lists.
    pub(crate) compresses: AtomicBool,
    /// Cancelled when the feed has given these contents up.
    pub(crate) retired: CancellationToken,
    /// They differ from the apiserver's, and so may what their watchers hold.
    is_wrong: AtomicBool,
    state: RwLock<State>,
    progress: watch::Sender<u64>,
    /// The objects at older revisions that were listed lately, by revision.
    rewound: Mutex<VecDeque<(u64, Objects)>>,
    budget: Arc<Budget>,
}

/// Where a watch begins.
#[derive(Clone, Copy)]
pub(crate) enum WatchStart {
    Now,
    WithSnapshot,
    /// Its client may have got the revision from the cache, in the middle of a transaction.
    After(u64),
    /// Its client has had every event of the revision.
    Above(u64),
}

/// The revisions whose events a watcher may get.
#[derive(Clone, Copy)]
pub(crate) struct RevisionRange {
    /// The revision that its client has. Of that revision, it gets only the late events.
    pub(crate) after: u64,
    pub(crate) through: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Sizes {
    pub(crate) objects: u64,
    pub(crate) raw_bytes: u64,
    pub(crate) held_bytes: u64,
    /// What the history would take if its objects were whole.
    pub(crate) ring_bytes: u64,
    pub(crate) ring_held_bytes: u64,
    pub(crate) compressed_bytes: u64,
    pub(crate) watchers: u64,
}

/// The ring has dropped changes that a watcher has not seen.
pub(crate) struct Overtaken;

impl Contents {
    pub(crate) fn new(
        codec: Arc<Codec>,
        warnings: Vec<HeaderValue>,
        store: Store,
        revision: u64,
        budget: &Arc<Budget>,
        now: Instant,
    ) -> Arc<Self> {
        let contents = Arc::new(Contents {
            codec,
            warnings,
            blocks: Blocks::new(budget),
            compresses: AtomicBool::new(false),
            retired: CancellationToken::new(),
            is_wrong: AtomicBool::new(false),
            state: RwLock::new(State {
                revision,
                newest: None,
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

    /// Where an upstream watch must start. It repeats a transaction that may be incomplete.
    pub(crate) fn resume_revision(&self) -> u64 {
        let state = self.state.read();
        let is_open = state.open_transaction().is_some() && state.revision > 1;
        state.revision - u64::from(is_open)
    }

    /// Whether an event that another stream has carried was applied.
    pub(crate) fn has_applied(&self, object: &Object, is_deleted: bool) -> bool {
        let state = self.state.read();
        let revision = object.resource_version();
        state.revision > revision || (state.revision == revision && state.shows(object, is_deleted))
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
    ///
    /// If it follows the last one within `batch_for`, some watchers may get it as much later.
    pub(crate) fn apply(
        &self,
        event: Event,
        now: Instant,
        batch_for: Option<Duration>,
    ) -> Result<(), Malformed> {
        let (object, is_deleted) = match event {
            Event::Put(object) => (object, false),
            Event::Deleted(object) => (object, true),
            Event::Bookmark(revision) => {
                self.advance(revision);
                return Ok(());
            }
        };
        let revision = object.resource_version();
        let batch_for = batch_for.filter(|it| self.may_batch(*it, now) == Some(true));
        let listed = self.codec.as_listed(&object);
        let mut wakeups = Wakeups::default();
        {
            let state = &mut *self.state.write();
            let continued = state.newest.as_ref().filter(|it| it.revision == revision);
            // A resumed upstream watch repeats the last transaction, so an event that the objects
            // already show is skipped.
            if state.is_retired || (continued.is_some() && state.shows(&object, is_deleted)) {
                return Ok(());
            }
            if revision < state.revision || (revision == state.revision && continued.is_none()) {
                return Err(Malformed::new("an event is older than the cache"));
            }
            let has_several_events = continued.is_some();
            let is_late = continued.is_some_and(|it| it.is_exposed.load(Ordering::Relaxed));
            let (old, new) = if is_deleted {
                let old = state.store.remove(&self.codec, &object.key);
                let old = old.ok_or_else(|| Malformed::new("an unknown object was deleted"))?;
                (Some(old), None)
            } else {
                let (stored, old) = state
                    .store
                    .put(&self.codec, listed.as_ref().unwrap_or(&object));
                (old, Some(if listed.is_some() { object } else { stored }))
            };
            let change = Change {
                old_bytes: old.as_ref().map_or(0, |old| old.released_bytes),
                old: old.map(|old| old.object),
                new,
                revision,
                at: now,
                is_late,
            };
            state.newest = Some(Transaction {
                revision,
                last_event_at: now,
                has_several_events,
                is_exposed: AtomicBool::new(is_late),
            });
            let position = state.ring.next_position();
            state
                .watchers
                .notify(&self.codec, &change, position, &mut wakeups);
            state.ring.push(change);
            state.revision = revision;
        }
        self.publish(revision);
        wakeups.wake(batch_for, now);
        Ok(())
    }

    /// Takes other bytes for the same version of an object, unless that has been replaced since.
    pub(crate) fn refresh(&self, object: &Arc<Object>) {
        let state = &mut *self.state.write();
        if state.shows(object, false)
            && let (_, Some(old)) = state.store.put(&self.codec, object)
        {
            old.object.charge_as_retained(&self.budget);
        }
    }

    /// Not after a pause, and not if the ring is so short that it could overtake a waiting watcher.
    fn may_batch(&self, delay: Duration, now: Instant) -> Option<bool> {
        let is_busy = self.has_changed_since(now.checked_sub(delay)?);
        let needed = now.checked_sub(BATCHES_IN_RING_MIN * delay)?;
        Some(is_busy && self.state.read().ring.reaches_back_to(needed))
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
        state.recent.push_back(Tick { at: now, revision });
        let is_old = |tick: &Tick| now.saturating_duration_since(tick.at) > EXACT_FOR;
        while state.recent.front().is_some_and(is_old) {
            state.recent.pop_front();
        }
        let oldest = state.oldest_exact();
        let blocks_max = blocks::bytes_max(&state.store);
        let is_kept = |it: u64| it >= oldest && state.ring.position_above(it).is_some();
        let mut rewound = self.rewound.lock();
        let (kept, dropped): (VecDeque<_>, _) = rewound
            .drain(..)
            .partition(|(revision, _)| is_kept(*revision));
        *rewound = kept;
        // The locks are released first, because freeing the old trees can take a while.
        drop((rewound, state, dropped));
        self.blocks.sweep(blocks_max, now);
    }

    /// Frees the objects and refuses new reads. Watchers can still read what is in the ring.
    pub(crate) fn retire(&self, now: Instant) {
        let mut state = self.state.write();
        state.is_retired = true;
        let store = std::mem::replace(&mut state.store, Store::new(&self.budget));
        drop(state);
        self.rewound.lock().clear();
        store.retire();
        self.blocks.sweep(0, now);
        self.retired.cancel();
    }

    /// Makes every watch end with a 410, so that its client lists again instead of resuming.
    pub(crate) fn mark_wrong(&self) {
        self.is_wrong.store(true, Ordering::Release);
    }

    pub(crate) fn is_wrong(&self) -> bool {
        self.is_wrong.load(Ordering::Acquire)
    }

    /// Ends every open watch once it has sent its pending events.
    pub(crate) fn end_watches(&self) {
        self.end_some_watches(usize::MAX);
    }

    /// The same for up to `max` watches. Returns their number.
    pub(crate) fn end_some_watches(&self, max: usize) -> usize {
        self.state.read().watchers.end(max)
    }

    /// Visits the watches that have not been told to end. The feed waits meanwhile.
    pub(crate) fn for_each_watcher(&self, visit: impl FnMut(&Arc<Watcher>)) {
        self.state.read().watchers.lasting().for_each(visit);
    }

    /// Whether any watch has not been told to end.
    pub(crate) fn has_lasting_watches(&self) -> bool {
        self.state.read().watchers.lasting().next().is_some()
    }

    /// Frees the ring, which a stalled watcher of retired contents would otherwise keep.
    pub(crate) fn clear_ring(&self) {
        self.state.write().ring.clear();
    }

    pub(crate) fn get(&self, key: &str) -> Option<Arc<Object>> {
        self.state.read().store.objects().get(key).cloned()
    }

    /// The objects that may be on a node, as the index holds hashes, and their revision.
    pub(crate) fn candidates_on_node(
        &self,
        namespace: &str,
        node: &str,
    ) -> Option<(Vec<Arc<Object>>, u64)> {
        let selector = Selector::indexed_by_node(namespace, node);
        let state = self.state.read();
        let candidates = state.store.candidates(&selector, &selector.keys(""))?;
        Some((candidates, state.revision))
    }

    /// All objects and their revision.
    pub(crate) fn objects(&self) -> Option<(Objects, u64)> {
        let state = self.state.read();
        (!state.is_retired).then(|| (state.store.objects().clone(), state.expose()))
    }

    /// Whether a revision lies within their history.
    pub(crate) fn has_revision(&self, revision: u64) -> bool {
        let state = self.state.read();
        revision <= state.revision && state.ring.position_above(revision).is_some()
    }

    /// The oldest revision that a watch can start from.
    pub(crate) fn oldest_revision(&self) -> u64 {
        self.state.read().ring.floor()
    }

    /// Whether they have had an event since `time`.
    pub(crate) fn has_changed_since(&self, time: Instant) -> bool {
        let state = self.state.read();
        state
            .newest
            .as_ref()
            .is_some_and(|it| it.last_event_at >= time)
    }

    /// What writes the objects that `selector` selects.
    pub(crate) fn codec_for(&self, selector: &Selector) -> &Arc<Codec> {
        self.codec.in_form(selector.form()).unwrap_or(&self.codec)
    }

    fn next_position(&self) -> u64 {
        self.state.read().ring.next_position()
    }

    fn has_position(&self, position: u64) -> bool {
        let state = self.state.read();
        !state.is_retired && state.ring.since(position).is_some()
    }

    /// The revision of the newest change in the history that is not above `revision`.
    pub(crate) fn last_write_until(&self, revision: u64) -> Option<u64> {
        self.state.read().ring.last_write_until(revision)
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
        snapshot.position = state.ring.position_above(revision)?;
        let newer = state.ring.since(snapshot.position)?;
        if newer.len() == 0 {
            return Some(snapshot);
        }
        // The index describes the current objects, so it does not apply to an older revision.
        snapshot.candidates = None;
        if let Some((_, objects)) = self.rewound.lock().iter().find(|(at, _)| *at == revision) {
            snapshot.objects = objects.clone();
            return Some(snapshot);
        }
        let newer: Vec<Change> = (newer.len() <= UNDO_MAX).then(|| newer.cloned().collect())?;
        drop(state);
        // The newer changes are undone on a copy, newest first, without the lock.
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
            WatchStart::Above(revision) => (Some(state.ring.position_above(revision)?), None),
        };
        let seen = match start {
            WatchStart::Above(revision) => revision,
            _ => 0,
        };
        // A watcher without pending changes gets no position, so that the ring cannot overtake it.
        let position = position.filter(|it| *it < state.ring.next_position());
        state.expose();
        let watcher = state.watchers.add(selector, position, seen);
        watcher.set_sent(snapshot.as_ref().map_or(0, |it| it.revision));
        Some((watcher, snapshot))
    }

    pub(crate) fn unwatch(&self, watcher: &Arc<Watcher>) {
        self.state.write().watchers.remove(watcher);
    }

    /// A watcher's next events within `revisions`, up to about `bytes_max`. The result can be
    /// empty.
    pub(crate) fn next_events(
        &self,
        watcher: &Watcher,
        revisions: RevisionRange,
        bytes_max: usize,
    ) -> Result<Bytes, Overtaken> {
        let RevisionRange { after, through } = revisions;
        let state = self.state.read();
        let Some(first) = watcher.position() else {
            return Ok(Bytes::new());
        };
        let mut frame = EventFrame::new(self.codec_for(&watcher.selector));
        let mut next = None;
        for (scanned, change) in state.ring.since(first).ok_or(Overtaken)?.enumerate() {
            if scanned == SCAN_MAX || frame.len() >= bytes_max || change.revision > through {
                next = Some(NextChange {
                    position: first + scanned as u64,
                    revision: change.revision,
                });
                break;
            }
            let is_new = change.revision > watcher.seen && change.follows(after);
            if is_new && frame.add(change, &watcher.selector) {
                watcher.set_sent(change.revision);
            }
        }
        watcher.set_next(next);
        Ok(frame.finish())
    }

    /// The revision up to which a watcher has had every event, if it has none pending.
    pub(crate) fn bookmark_for(&self, watcher: &Watcher) -> Option<u64> {
        let state = self.state.read();
        let revision = watcher.is_idle().then(|| state.expose())?;
        watcher.set_sent(revision);
        Some(revision)
    }

    /// Until when a watch must stay open, because more events of its last revision may follow.
    pub(crate) fn hold_until(&self, watcher: &Watcher, now: Instant) -> Option<Instant> {
        let state = self.state.read();
        if watcher.is_inside_transaction() {
            return Some(now);
        }
        let open = state.open_transaction();
        let until = open
            .filter(|it| it.revision == watcher.sent())?
            .last_event_at
            + TRANSACTION_PAUSE;
        if now < until {
            return Some(until);
        }
        state.expose();
        None
    }

    /// Whether a watcher's last revision has several events, and nothing shows that all have arrived.
    pub(crate) fn may_lack_events(&self, watcher: &Watcher) -> bool {
        let state = self.state.read();
        let open = state.open_transaction();
        open.is_some_and(|it| it.has_several_events && it.revision == watcher.sent())
    }

    pub(crate) fn sizes(&self) -> Sizes {
        let compressed_bytes = self.blocks.bytes();
        let state = self.state.read();
        Sizes {
            objects: state.store.objects().len() as u64,
            raw_bytes: state.store.raw_bytes(),
            held_bytes: state.store.held_bytes(),
            ring_bytes: state.ring.bytes(),
            ring_held_bytes: state.ring.held_bytes(),
            compressed_bytes,
            watchers: state.watchers.len() as u64,
        }
    }
}

impl State {
    fn open_transaction(&self) -> Option<&Transaction> {
        let newest = self.newest.as_ref();
        newest.filter(|it| it.revision == self.revision)
    }

    /// The revision, for a reader that may later ask for what came after it.
    fn expose(&self) -> u64 {
        if let Some(open) = self.open_transaction() {
            open.is_exposed.store(true, Ordering::Relaxed);
        }
        self.revision
    }

    /// Whether the objects are as this event leaves them.
    fn shows(&self, object: &Object, is_deleted: bool) -> bool {
        let held = self.store.objects().get(&*object.key);
        held.map(|it| it.resource_version()) == (!is_deleted).then(|| object.resource_version())
    }

    fn oldest_exact(&self) -> u64 {
        self.recent
            .front()
            .map_or(self.revision, |tick| tick.revision)
    }

    fn snapshot(&self, selector: &Selector, start: &str) -> Option<Snapshot> {
        let keys = selector.keys(start);
        (!self.is_retired).then(|| Snapshot {
            revision: self.expose(),
            position: self.ring.next_position(),
            objects: self.store.objects().clone(),
            candidates: self.store.candidates(selector, &keys),
            keys,
        })
    }
}
