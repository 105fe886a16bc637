//! Wakes the watchers that an event concerns, at once or in batches.
//!
//! A write to a client costs far more than the bytes in it. Batching only delays the wake-up: the
//! watcher already points at the event, and then sends everything from there in one piece.

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use foldhash::fast::FixedState;
use sluice_core::runtime::clock;
use tokio::time::sleep_until;

use super::wake_queue::{WakeQueue, Wakeup, wake_all};
use super::watchers::Watcher;

/// An event is batched for a client with so many watches that it concerns. A replicated controller
/// has fewer, and is never delayed.
const BATCHED_WATCHES_MIN: usize = 100;

/// Identifies the watches of one user. All nodes count as one.
pub(crate) fn client_id(user: &str) -> u64 {
    const NODES: &str = "system:node:";
    let name = if user.starts_with(NODES) { NODES } else { user };
    FixedState::default().hash_one(name)
}

/// The watchers of one runtime.
struct Group {
    queue: Option<Arc<WakeQueue>>,
    wakeups: Vec<Wakeup>,
}

#[derive(Default)]
pub(super) struct Wakeups(Vec<Group>);

impl Wakeups {
    pub(super) fn add(&mut self, watcher: &Watcher) {
        let wakeup = watcher.waker.take().map(|waker| Wakeup {
            client: watcher.client(),
            connection: watcher.connection(),
            waker,
        });
        let queue = watcher.queue.as_ref().map(Arc::as_ptr);
        let is_own = |it: &&mut Group| it.queue.as_ref().map(Arc::as_ptr) == queue;
        match self.0.iter_mut().find(is_own) {
            Some(group) => group.wakeups.extend(wakeup),
            None => self.0.push(Group {
                queue: watcher.queue.clone(),
                wakeups: Vec::from_iter(wakeup),
            }),
        }
    }

    /// With `batch_for`, clients with many watches are woken within that time, and not at once.
    pub(super) fn wake(self, batch_for: Option<Duration>, now: Instant) {
        // All feeds use the same instants, so their events share writes too.
        let due = batch_for.map(|it| clock::round_down(now + it, it));
        let batched = due.map_or_else(Vec::new, |_| self.large_clients());
        for Group { queue, mut wakeups } in self.0 {
            let Some(queue) = queue else {
                wake_all(wakeups);
                continue;
            };
            let later: Vec<_> = wakeups
                .extract_if(.., |it| batched.contains(&it.client))
                .collect();
            queue.wake(wakeups);
            if let Some(due) = due.filter(|_| !later.is_empty()) {
                queue.runtime.clone().spawn(async move {
                    sleep_until(due.into()).await;
                    queue.wake(later);
                });
            }
        }
    }

    fn large_clients(&self) -> Vec<u64> {
        if self.0.iter().map(|it| it.wakeups.len()).sum::<usize>() < BATCHED_WATCHES_MIN {
            return Vec::new();
        }
        let mut counts = HashMap::<u64, usize>::default();
        for wakeup in self.0.iter().flat_map(|it| &it.wakeups) {
            *counts.entry(wakeup.client).or_default() += 1;
        }
        counts.retain(|_, count| *count >= BATCHED_WATCHES_MIN);
        counts.into_keys().collect()
    }
}
