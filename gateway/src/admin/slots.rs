//! Limits the admin listener's connections. At the limit, the oldest unauthenticated one is closed.
//!
//! Probes present no certificate, so anybody may connect. A client that could take every slot would
//! make the replica look dead to its load balancer. This module does not use sockets.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// How long to wait for an evicted connection to close. It may have authenticated just then.
const EVICTION_WAIT: Duration = Duration::from_millis(100);

/// The slots of one listener.
pub(super) struct ConnectionSlots {
    free: Arc<Semaphore>,
    /// Oldest first.
    unauthenticated: VecDeque<Weak<Notify>>,
}

pub(super) struct ConnectionSlot {
    _permit: OwnedSemaphorePermit,
    evicted: Arc<Notify>,
}

impl ConnectionSlots {
    pub(super) fn new(count: usize) -> Self {
        ConnectionSlots {
            free: Arc::new(Semaphore::new(count)),
            unauthenticated: VecDeque::new(),
        }
    }

    /// A slot for a new connection. Waits only while authenticated connections have them all.
    pub(super) async fn take(&mut self) -> ConnectionSlot {
        loop {
            self.unauthenticated.retain(|slot| slot.strong_count() > 0);
            if self.free.available_permits() == 0
                && let Some(oldest) = self
                    .unauthenticated
                    .pop_front()
                    .and_then(|slot| slot.upgrade())
            {
                oldest.notify_one();
            }
            let taking = Arc::clone(&self.free).acquire_owned();
            if let Ok(Ok(_permit)) = tokio::time::timeout(EVICTION_WAIT, taking).await {
                let evicted = Arc::default();
                self.unauthenticated.push_back(Arc::downgrade(&evicted));
                return ConnectionSlot { _permit, evicted };
            }
        }
    }
}

impl ConnectionSlot {
    /// Exempts an authenticated connection from eviction.
    pub(super) fn keep(&mut self) {
        self.evicted = Arc::default();
    }

    /// The result of `work`, or `None` if the connection is evicted first.
    pub(super) async fn while_held<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased; // a connection that always has work is evicted too
            () = self.evicted.notified() => None,
            done = work => Some(done),
        }
    }
}
