//! The patches in progress for each object, and how many of them may run. Time is an argument.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use tokio::sync::oneshot;

use crate::overload::wait_reason::WaitCounts;

/// The patches that run at once in a crowd. The loser of a conflict already has the new version, so
/// a second one keeps the object changing while the next request is on its way.
const RUNNING_MIN: usize = 2;

/// So many patches of one object never wait. Their retries cost an apiserver little.
pub(super) const CROWD: usize = 16;

/// Another patch may run for each of these that one attempt takes. An object then causes about 50
/// attempts a second, and a hundred patches run at once behind a webhook that takes two seconds.
const TIME_PER_PATCH: Duration = Duration::from_millis(20);

/// A longer time without a change counts as a slow attempt. A shorter one may be a pause of etcd.
const PAUSE: Duration = Duration::from_secs(1);

/// As many as wait in a lane. Further ones go on without a turn, as they would without this rule.
pub(super) const WAITING_MAX: usize = 10_000;

/// It is forgotten with its last patch, so nothing that happened earlier delays a new burst.
#[derive(Debug, Default)]
struct Object {
    /// From their arrival to the end of their response, with or without a turn.
    patches: usize,
    /// Those that have their turn.
    running: usize,
    /// By ticket. Dropping a sender wakes its patch.
    waiting: BTreeMap<u64, oneshot::Sender<()>>,
    /// The highest resource version in a response.
    version: Option<u64>,
    /// When a response last had a higher version than an earlier one.
    changed_at: Option<Instant>,
    /// The responses since then that have shown no change.
    unchanged: usize,
    /// The shortest time of a successful patch, which is at least that of one attempt.
    fastest: Option<Duration>,
}

impl Object {
    fn has_room(&self, arriving: usize, now: Instant) -> bool {
        if self.running + self.waiting.len() + arriving <= CROWD {
            return true;
        }
        let silence = now.saturating_duration_since(self.changed_at.unwrap_or(now));
        let fastest = self.fastest.unwrap_or_default();
        let attempt = fastest.max(silence.saturating_sub(PAUSE));
        let by_time = usize::try_from(attempt.as_millis() / TIME_PER_PATCH.as_millis());
        let width = by_time.unwrap_or(usize::MAX).max(RUNNING_MIN);
        // A patch that changes nothing conflicts with no other, so two may follow it.
        self.running < width.saturating_add(self.unchanged)
    }

    /// Starts the waiting patches that have room, and returns their number.
    fn start_waiting(&mut self, now: Instant) -> usize {
        let before = self.running;
        while self.has_room(0, now) && self.waiting.pop_first().is_some() {
            self.running += 1;
        }
        self.running - before
    }
}

/// A patch that counts against its object.
#[derive(Debug)]
pub(super) struct Turn {
    pub(super) ticket: u64,
    /// Set if it has to wait, and closed when it may start.
    pub(super) woken: Option<oneshot::Receiver<()>>,
}

/// By the hash of an object's name. Bounded by the requests in progress.
#[derive(Debug, Default)]
pub(in crate::overload) struct SharedObjects {
    objects: HashMap<u64, Object>,
    next_ticket: u64,
    pub(in crate::overload) waiting: usize,
    pub(in crate::overload) counts: WaitCounts,
}

impl SharedObjects {
    /// Adds a patch, and returns whether its object has been shown to change.
    pub(super) fn arrive(&mut self, key: u64) -> bool {
        let object = self.objects.entry(key).or_default();
        object.patches += 1;
        object.changed_at.is_some()
    }

    /// Undoes [`SharedObjects::arrive`].
    pub(super) fn leave(&mut self, key: u64) {
        if let Some(object) = self.objects.get_mut(&key) {
            object.patches -= 1;
            if object.patches == 0 {
                self.objects.remove(&key);
            }
        }
    }

    /// Lets a patch run, or queues it. `None` if the queues are full.
    pub(super) fn take_turn(&mut self, key: u64, now: Instant) -> Option<Turn> {
        let object = self.objects.get_mut(&key)?;
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        let woken = if object.waiting.is_empty() && object.has_room(1, now) {
            object.running += 1;
            None
        } else if self.waiting < WAITING_MAX {
            let (wake, woken) = oneshot::channel();
            object.waiting.insert(ticket, wake);
            self.waiting += 1;
            Some(woken)
        } else {
            return None;
        };
        Some(Turn { ticket, woken })
    }

    pub(super) fn is_waiting(&self, key: u64, ticket: u64) -> bool {
        let object = self.objects.get(&key);
        object.is_some_and(|object| object.waiting.contains_key(&ticket))
    }

    /// Undoes [`SharedObjects::take_turn`], and returns whether the patch was still waiting.
    pub(super) fn end_turn(&mut self, key: u64, ticket: u64, now: Instant) -> bool {
        let mut was_waiting = false;
        self.update(key, now, |object| {
            was_waiting = object.waiting.remove(&ticket).is_some();
            object.running -= usize::from(!was_waiting);
        });
        self.waiting -= usize::from(was_waiting);
        was_waiting
    }

    /// Takes the time of a successful patch, and returns whether its version is worth reading.
    pub(super) fn record_success(&mut self, key: u64, took: Duration) -> bool {
        self.objects.get_mut(&key).is_some_and(|object| {
            object.fastest = Some(took.min(object.fastest.unwrap_or(took)));
            object.patches > RUNNING_MIN
        })
    }

    pub(super) fn record_version(&mut self, key: u64, version: u64, now: Instant) {
        self.update(key, now, |object| {
            match object.version {
                Some(before) if version > before => {
                    object.changed_at = Some(now);
                    object.unchanged = 0;
                }
                Some(_) => object.unchanged += 1,
                None => {}
            }
            object.version = object.version.max(Some(version));
        });
    }

    pub(super) fn record_denial(&mut self, key: u64, now: Instant) {
        self.update(key, now, |object| object.unchanged += 1);
    }

    /// Starts the patches whose object has not changed for a while.
    pub(in crate::overload) fn tick(&mut self, now: Instant) {
        let objects = self.objects.values_mut();
        let started = objects.map(|object| object.start_waiting(now)).sum();
        self.count_starts(started);
    }

    /// Changes an object, and starts the patches that have room then.
    fn update(&mut self, key: u64, now: Instant, change: impl FnOnce(&mut Object)) {
        if let Some(object) = self.objects.get_mut(&key) {
            change(object);
            let started = object.start_waiting(now);
            self.count_starts(started);
        }
    }

    fn count_starts(&mut self, started: usize) {
        self.waiting -= started;
        self.counts.admitted += started as u64;
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.objects.is_empty() && self.waiting == 0
    }
}
