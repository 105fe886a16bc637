//! The admin listener's places for connections: when none is left, the oldest stranger loses its own.
//!
//! Probes show no certificate, so anybody may come; and who could fill all places would have a
//! balancer take the replica for dead. It knows no sockets.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// For one who was sent away to be gone; it may have shown a certificate just then.
const LEAVING_MAX: Duration = Duration::from_millis(100);

/// See the module.
pub(super) struct Places {
    free: Arc<Semaphore>,
    /// Oldest first.
    strangers: VecDeque<Weak<Notify>>,
}

/// One connection's.
pub(super) struct Place {
    _taken: OwnedSemaphorePermit,
    sent_away: Arc<Notify>,
}

impl Places {
    pub(super) fn new(count: usize) -> Self {
        Places {
            free: Arc::new(Semaphore::new(count)),
            strangers: VecDeque::new(),
        }
    }

    /// A stranger's place; waits only while all are kept.
    pub(super) async fn take(&mut self) -> Place {
        loop {
            self.strangers.retain(|it| it.strong_count() > 0);
            if self.free.available_permits() == 0
                && let Some(oldest) = self.strangers.pop_front().and_then(|it| it.upgrade())
            {
                oldest.notify_one();
            }
            let taking = Arc::clone(&self.free).acquire_owned();
            if let Ok(Ok(_taken)) = tokio::time::timeout(LEAVING_MAX, taking).await {
                let sent_away = Arc::default();
                self.strangers.push_back(Arc::downgrade(&sent_away));
                return Place { _taken, sent_away };
            }
        }
    }
}

impl Place {
    /// Its holder is known, and is never sent away.
    pub(super) fn keep(&mut self) {
        self.sent_away = Arc::default();
    }

    /// What `work` comes to; none when the place is lost before.
    pub(super) async fn while_held<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased; // one who always has work goes too
            () = self.sent_away.notified() => None,
            done = work => Some(done),
        }
    }
}
