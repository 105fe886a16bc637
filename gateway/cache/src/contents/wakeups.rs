//! Wakes the watchers that an event concerns, at once or in batches.
//!
//! A write to a client costs far more than the bytes in it. Batching only delays the wake-up: the
//! watcher already points at the event, and then sends everything from there in one piece.

use std::hash::BuildHasher as _;
use std::task::Waker;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use foldhash::fast::FixedState;
use sluice_core::runtime::clock;
use tokio::runtime::Handle;
use tokio::time::sleep_until;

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

/// The watchers of one runtime, with their clients.
struct Group {
    runtime: Option<Handle>,
    wakers: Vec<(u64, Waker)>,
}

#[derive(Default)]
pub(super) struct Wakeups(Vec<Group>);

impl Wakeups {
    pub(super) fn add(&mut self, watcher: &Watcher) {
        let id = watcher.runtime.as_ref().map(Handle::id);
        let waker = watcher.waker.take().map(|it| (watcher.client(), it));
        let is_own = |it: &&mut Group| it.runtime.as_ref().map(Handle::id) == id;
        match self.0.iter_mut().find(is_own) {
            Some(group) => group.wakers.extend(waker),
            None => self.0.push(Group {
                runtime: watcher.runtime.clone(),
                wakers: Vec::from_iter(waker),
            }),
        }
    }

    /// Each runtime wakes its own tasks. They then all run before their connections do, so that
    /// the events of one connection leave in one write, and a thread is signalled only once.
    ///
    /// With `batch_for`, clients with many watches are woken within that time instead.
    pub(super) fn wake(self, batch_for: Option<Duration>, now: Instant) {
        // All feeds use the same instants, so their events share writes too.
        let due = batch_for.map(|it| clock::round_down(now + it, it));
        let batched = due.map_or_else(Vec::new, |_| self.large_clients());
        let wake_all = |wakers: Vec<(u64, Waker)>| wakers.into_iter().for_each(|it| it.1.wake());
        for Group {
            runtime,
            mut wakers,
        } in self.0
        {
            let Some(runtime) = runtime else {
                wake_all(wakers);
                continue;
            };
            let later: Vec<_> = wakers
                .extract_if(.., |it| batched.contains(&it.0))
                .collect();
            if let Some(due) = due.filter(|_| !later.is_empty()) {
                runtime.spawn(async move {
                    sleep_until(due.into()).await;
                    wake_all(later);
                });
            }
            if wakers.len() > 1 {
                runtime.spawn(async move { wake_all(wakers) });
            } else {
                wake_all(wakers);
            }
        }
    }

    fn large_clients(&self) -> Vec<u64> {
        if self.0.iter().map(|it| it.wakers.len()).sum::<usize>() < BATCHED_WATCHES_MIN {
            return Vec::new();
        }
        let mut counts = HashMap::<u64, usize>::default();
        for (client, _) in self.0.iter().flat_map(|it| &it.wakers) {
            *counts.entry(*client).or_default() += 1;
        }
        counts.retain(|_, count| *count >= BATCHED_WATCHES_MIN);
        counts.into_keys().collect()
    }
}
