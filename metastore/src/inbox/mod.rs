//! The sequencer's inbox, for requests from callers and outcomes from the engine.
//!
//! A request takes one unit of capacity plus one per KiB, and holds it until it completes. That
//! limits the number and size of queued and in-flight requests together. Callers wait for capacity,
//! and fail at once if too many are waiting already.

pub(crate) mod mailbox;
pub(crate) mod request;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use self::request::Waiting;
use crate::Error;
use crate::engine::{self, AppendOutcome};

/// Waiting callers allowed per unit of capacity. The total is far above the concurrent requests of
/// a busy apiserver, and each waiter costs only a few hundred bytes.
const WAITERS_PER_UNIT: usize = 2;

/// A message to the sequencer.
pub(crate) enum Message {
    /// A caller's request.
    Request(Waiting),
    /// An append's token, its outcome, and the location of its payload if the engine reports one.
    Outcome(u64, AppendOutcome, Option<engine::Location>),
    /// The background checkpoint has ended.
    Checkpointed(Result<(), Error>),
    /// Write a checkpoint soon, and send back the result.
    Defragment(oneshot::Sender<Result<(), Error>>),
    /// The replication layer has sent a command.
    Command,
    /// Finish pending work, stop, and notify the sender.
    Close(Option<oneshot::Sender<()>>),
}

#[derive(Default)]
struct Queue {
    messages: Vec<Message>,
    is_asleep: bool,
    /// The number of messages at which a request wakes the sequencer. Other messages always do.
    wanted: usize,
    is_closed: bool,
}

impl Queue {
    fn should_wake(&mut self, is_urgent: bool) -> bool {
        (is_urgent || self.messages.len() >= self.wanted) && std::mem::take(&mut self.is_asleep)
    }
}

/// The sequencer's one queue.
pub(crate) struct Inbox {
    queue: Mutex<Queue>,
    wakeup: Condvar,
    capacity: Arc<Semaphore>,
    units: usize,
    waiters: AtomicUsize,
}

/// Counts one waiting caller until dropped.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Inbox {
    pub(crate) fn new(units: usize) -> Self {
        let units = units.min(Semaphore::MAX_PERMITS);
        Inbox {
            queue: Mutex::default(),
            wakeup: Condvar::new(),
            capacity: Arc::new(Semaphore::new(units)),
            units,
            waiters: AtomicUsize::new(0),
        }
    }

    pub(crate) fn taken(&self) -> usize {
        self.units.saturating_sub(self.capacity.available_permits())
    }

    /// Waits for capacity for a request of `bytes`.
    ///
    /// # Errors
    /// `Overloaded` if too many callers are waiting.
    pub(crate) async fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Error> {
        if let Some(permit) = self.try_reserve(bytes) {
            return Ok(permit);
        }
        let units = self.units_of(bytes);
        let before = self.waiters.fetch_add(1, Ordering::Relaxed);
        let _waiter = WaiterGuard(&self.waiters);
        if before >= self.units * WAITERS_PER_UNIT {
            return Err(Error::Overloaded);
        }
        let permit = Arc::clone(&self.capacity).acquire_many_owned(units).await;
        permit.map_err(|_closed| Error::Overloaded)
    }

    /// Takes capacity for a request of `bytes`, if it is available now.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let units = self.units_of(bytes);
        Arc::clone(&self.capacity)
            .try_acquire_many_owned(units)
            .ok()
    }

    /// A request larger than the whole capacity takes all of it.
    fn units_of(&self, bytes: usize) -> u32 {
        let units = (1 + bytes / 1024).min(self.units);
        u32::try_from(units).unwrap_or(u32::MAX)
    }

    /// Queues all `messages` in order. If the inbox is closed, they are left in place.
    pub(crate) fn send_all(&self, messages: &mut Vec<Message>) {
        let mut queue = self.queue.lock();
        if queue.is_closed {
            return;
        }
        queue.messages.append(messages);
        let wake = queue.should_wake(false);
        drop(queue);
        if wake {
            self.wakeup.notify_one();
        }
    }

    /// Queues a message, or returns `false` if the inbox is closed.
    pub(crate) fn send(&self, message: Message) -> bool {
        let mut queue = self.queue.lock();
        if queue.is_closed {
            return false;
        }
        let is_urgent = !matches!(message, Message::Request(_));
        queue.messages.push(message);
        let wake = queue.should_wake(is_urgent);
        drop(queue);
        if wake {
            self.wakeup.notify_one();
        }
        true
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.lock().messages.is_empty()
    }

    /// Moves all messages to `into`, which must be empty. If none are queued, waits up to `timeout`
    /// until `wanted` requests or one message of another kind have arrived.
    pub(crate) fn take(&self, timeout: Option<Duration>, wanted: usize, into: &mut Vec<Message>) {
        let mut queue = self.queue.lock();
        if queue.messages.is_empty() {
            queue.is_asleep = true;
            queue.wanted = wanted;
            match timeout {
                Some(Duration::ZERO) => {}
                Some(limit) => drop(self.wakeup.wait_for(&mut queue, limit)),
                None => self.wakeup.wait(&mut queue),
            }
            queue.is_asleep = false;
        }
        std::mem::swap(&mut queue.messages, into);
    }

    /// Closes the inbox, and returns the remaining messages.
    pub(crate) fn close(&self) -> Vec<Message> {
        let mut queue = self.queue.lock();
        queue.is_closed = true;
        std::mem::take(&mut queue.messages)
    }
}
