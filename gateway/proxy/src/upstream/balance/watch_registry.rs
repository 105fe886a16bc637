//! The watches at an endpoint, so that some of them can be asked to go elsewhere.
//!
//! A watch that is asked ends between two events, and its client goes on from its last version,
//! wherever it is sent then. The oldest is asked first: it has the longest history behind it. The
//! list holds those that have left until it is looked at again; bound: what comes and goes in a
//! second.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct WatchRegistry {
    list: Mutex<VecDeque<Weak<WatchHandle>>>,
}

/// One watch's.
#[derive(Debug, Default)]
pub(crate) struct WatchHandle {
    should_close: AtomicBool,
    waker: AtomicWaker,
}

impl WatchRegistry {
    /// A watch begins; it has left when its seat is dropped.
    pub(crate) fn register(&self) -> Arc<WatchHandle> {
        let handle = Arc::new(WatchHandle::default());
        self.list.lock().push_back(Arc::downgrade(&handle));
        handle
    }

    /// How many there are.
    pub(in crate::upstream) fn count(&self) -> usize {
        let mut list = self.list.lock();
        list.retain(|handle| handle.strong_count() > 0);
        list.len()
    }

    /// Asks so many to go.
    pub(in crate::upstream) fn close_oldest(&self, count: usize) {
        for _ in 0..count {
            let Some(oldest) = self.list.lock().pop_front() else {
                return;
            };
            if let Some(handle) = oldest.upgrade() {
                handle.should_close.store(true, Ordering::Release);
                handle.waker.wake();
            }
        }
    }
}

impl WatchHandle {
    /// Ready when it has been asked to go.
    pub(crate) fn poll_close(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.waker.register(cx.waker());
        if self.should_close.load(Ordering::Acquire) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_open_watch_is_closed_first() {
        let registry = WatchRegistry::default();
        let all: Vec<_> = (0..4).map(|_| registry.register()).collect();
        let mut cx = Context::from_waker(std::task::Waker::noop());
        let is_closing = |handle: &Arc<WatchHandle>| {
            let mut cx = Context::from_waker(std::task::Waker::noop());
            handle.poll_close(&mut cx).is_ready()
        };
        assert!(all[0].poll_close(&mut cx).is_pending());
        let mut all = all.into_iter();
        drop(all.next());
        let rest: Vec<_> = all.collect();
        assert_eq!(registry.count(), 3);
        registry.close_oldest(2);
        assert_eq!(
            rest.iter().map(is_closing).collect::<Vec<_>>(),
            [true, true, false]
        );
        registry.close_oldest(9);
        assert!(is_closing(&rest[2]));
    }
}
