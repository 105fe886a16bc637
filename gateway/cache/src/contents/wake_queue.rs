//! Wakes the many watchers of one runtime a few connections at a time.
//!
//! A runtime runs its tasks in order. If an event woke thousands at once, every step of any other
//! request, such as a node's heartbeat, would wait for all of them.

use std::cell::RefCell;
use std::sync::{Arc, Weak};
use std::task::Waker;

use parking_lot::Mutex;
use tokio::runtime::Handle;

/// The watchers of one turn. Their state still is in the CPU's cache when their connections write.
const TURN_WATCHERS: usize = 32;

/// Turns grow beyond that size to keep this number, so that a busy runtime does not starve events.
const TURNS_MAX: usize = 64;

thread_local! {
    static CURRENT: RefCell<Weak<WakeQueue>> = const { RefCell::new(Weak::new()) };
}

/// A watcher that has an event to send.
pub(super) struct Wakeup {
    pub(super) client: u64,
    pub(super) connection: usize,
    pub(super) waker: Waker,
}

/// Shared by all feeds, so that their events for one connection leave in one write.
pub(super) struct WakeQueue {
    pub(super) runtime: Handle,
    /// The next round; `None` while no task serves the queue. It holds each watcher at most once
    /// for each time that the watcher was polled.
    waiting: Mutex<Option<Vec<Wakeup>>>,
}

impl WakeQueue {
    /// The queue of the calling task's runtime.
    pub(super) fn current() -> Option<Arc<Self>> {
        let runtime = Handle::try_current().ok()?;
        CURRENT.with_borrow_mut(|current| {
            let known = current.upgrade();
            let known = known.filter(|it| it.runtime.id() == runtime.id());
            let queue = known.unwrap_or_else(|| {
                let waiting = Mutex::default();
                Arc::new(WakeQueue { runtime, waiting })
            });
            *current = Arc::downgrade(&queue);
            Some(queue)
        })
    }

    /// The runtime wakes its own tasks, so its thread is signalled only once. A few watchers, such
    /// as those of one pod's node, do not queue behind a round.
    pub(super) fn wake(self: &Arc<Self>, mut wakeups: Vec<Wakeup>) {
        match wakeups.len() {
            0 | 1 => wake_all(wakeups),
            2..=TURN_WATCHERS => drop(self.runtime.spawn(async { wake_all(wakeups) })),
            _ => {
                let mut waiting = self.waiting.lock();
                if let Some(waiting) = &mut *waiting {
                    return waiting.append(&mut wakeups);
                }
                *waiting = Some(wakeups);
                drop(waiting);
                self.runtime.spawn(Arc::clone(self).serve());
            }
        }
    }

    async fn serve(self: Arc<Self>) {
        while let Some(mut round) = self.next_round() {
            round.sort_unstable_by_key(|it| it.connection);
            let turn_size = TURN_WATCHERS.max(round.len() / TURNS_MAX);
            let mut woken = 0;
            for connection in round.chunk_by(|a, b| a.connection == b.connection) {
                if woken >= turn_size {
                    woken = 0;
                    tokio::task::yield_now().await;
                }
                connection.iter().for_each(|it| it.waker.wake_by_ref());
                woken += connection.len();
            }
            tokio::task::yield_now().await;
        }
    }

    fn next_round(&self) -> Option<Vec<Wakeup>> {
        let mut waiting = self.waiting.lock();
        let round = waiting.take().filter(|it| !it.is_empty())?;
        *waiting = Some(Vec::new());
        Some(round)
    }
}

pub(super) fn wake_all(wakeups: Vec<Wakeup>) {
    wakeups.into_iter().for_each(|it| it.waker.wake());
}

#[cfg(test)]
mod tests {
    use std::task::Wake;

    use super::*;

    type Log = Arc<Mutex<Vec<usize>>>;

    struct Recorder {
        log: Log,
        connection: usize,
    }

    impl Wake for Recorder {
        fn wake(self: Arc<Self>) {
            self.log.lock().push(self.connection);
        }
    }

    fn wakeups(log: &Log, connections: impl Iterator<Item = usize>) -> Vec<Wakeup> {
        let wakeup = |connection| Wakeup {
            client: 0,
            connection,
            waker: Arc::new(Recorder {
                log: Arc::clone(log),
                connection,
            })
            .into(),
        };
        connections.map(wakeup).collect()
    }

    #[tokio::test]
    async fn other_tasks_run_between_turns_that_keep_connections_whole() {
        let log = Log::default();
        let queue = WakeQueue::current().unwrap();
        queue.wake(wakeups(&log, 0..500));
        WakeQueue::current()
            .unwrap()
            .wake(wakeups(&log, (0..500).rev()));
        let mut seen = 0;
        while seen < 1000 {
            tokio::task::yield_now().await;
            let count = log.lock().len();
            assert!(count - seen <= 2 * TURN_WATCHERS && count % 2 == 0);
            seen = count;
        }
        assert!(log.lock().iter().copied().eq((0..1000).map(|n| n / 2)));
    }

    #[tokio::test]
    async fn a_few_watchers_overtake_a_round_and_many_follow_it() {
        let log = Log::default();
        let queue = WakeQueue::current().unwrap();
        queue.wake(wakeups(&log, 1000..2000));
        tokio::task::yield_now().await;
        queue.wake(wakeups(&log, 0..100));
        queue.wake(wakeups(&log, 5000..5002));
        while queue.waiting.lock().is_some() {
            tokio::task::yield_now().await;
        }
        let log = std::mem::take(&mut *log.lock());
        assert!(log[..100].contains(&5001));
        assert!(log[1002..].iter().copied().eq(0..100));
    }
}
