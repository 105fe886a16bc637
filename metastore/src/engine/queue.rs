//! The request queue of an engine's thread.
//!
//! The thread takes all queued requests at once, which gives group commit without a timer. The
//! caller limits the queue's length; see [`super`].

use std::collections::VecDeque;

use parking_lot::{Condvar, Mutex};

/// A FIFO queue with one consumer.
#[derive(Debug)]
pub(super) struct Queue<T> {
    state: Mutex<State<T>>,
    filled: Condvar,
}

#[derive(Debug)]
struct State<T> {
    items: VecDeque<T>,
    stopped: bool,
}

impl<T> Queue<T> {
    pub(super) fn new() -> Self {
        let state = State {
            items: VecDeque::new(),
            stopped: false,
        };
        Queue {
            state: Mutex::new(state),
            filled: Condvar::new(),
        }
    }

    /// Adds an item, or drops it after [`Queue::stop`].
    pub(super) fn push(&self, item: T) {
        let mut state = self.state.lock();
        if state.stopped {
            return;
        }
        let was_empty = state.items.is_empty();
        state.items.push_back(item);
        drop(state);
        if was_empty {
            self.filled.notify_one();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.lock().items.is_empty()
    }

    /// Appends all queued items to `into`, waiting if both are empty. Returns false once the queue
    /// is stopped and nothing is left.
    pub(super) fn take(&self, into: &mut VecDeque<T>) -> bool {
        let mut state = self.state.lock();
        while into.is_empty() && state.items.is_empty() {
            if state.stopped {
                return false;
            }
            self.filled.wait(&mut state);
        }
        if into.is_empty() {
            std::mem::swap(into, &mut state.items);
        } else {
            into.append(&mut state.items);
        }
        true
    }

    /// Lets the consumer exit once the queue is drained.
    pub(super) fn stop(&self) {
        self.state.lock().stopped = true;
        self.filled.notify_one();
    }
}
