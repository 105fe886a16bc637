//! A waker for h2 that can be muted while the connection's own task queues responses.
//!
//! h2 wakes the connection's task for every queued frame. If that task queued the frame, it polls
//! h2 next anyway, so the wakeup is wasted, and from another thread it costs a context switch.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};

use futures_util::task::AtomicWaker;

/// Wakes a task unless it is muted.
#[derive(Debug, Default)]
pub(super) struct MutingWaker {
    is_muted: AtomicBool,
    task: AtomicWaker,
}

impl MutingWaker {
    /// Sets the task for the next wakeup.
    pub(super) fn register(&self, task: &Waker) {
        self.task.register(task);
    }

    /// Drops wakeups until [`MutingWaker::unmute`], which must precede the next poll of the
    /// connection.
    pub(super) fn mute(&self) {
        self.is_muted.store(true, Ordering::SeqCst);
    }

    pub(super) fn unmute(&self) {
        self.is_muted.store(false, Ordering::SeqCst);
    }
}

impl Wake for MutingWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_muted.load(Ordering::SeqCst) {
            self.task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn wakes_only_while_unmuted() {
        let woken = Arc::new(Woken::default());
        let task = Waker::from(Arc::clone(&woken));
        let muting_waker = Arc::new(MutingWaker::default());
        let waker = Waker::from(Arc::clone(&muting_waker));
        muting_waker.register(&task);
        muting_waker.mute();
        waker.wake_by_ref();
        assert_eq!(woken.0.load(Ordering::SeqCst), 0);
        muting_waker.unmute();
        waker.wake_by_ref();
        waker.wake_by_ref();
        assert_eq!(woken.0.load(Ordering::SeqCst), 1, "once a turn");
        muting_waker.register(&task);
        waker.wake();
        assert_eq!(woken.0.load(Ordering::SeqCst), 2);
    }
}
