//! The open watches of an endpoint, so that some can be moved to another one.
//!
//! A watch is moved by closing it between two events; its client resumes from the last resource
//! version. The oldest goes first, because it has the longest history. Finished watches stay in the
//! list until it is counted or would have to grow.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

/// The open watches of one endpoint.
#[derive(Debug, Default)]
pub(crate) struct WatchRegistry {
    list: Mutex<VecDeque<Weak<WatchHandle>>>,
}

/// The close signal of one watch.
#[derive(Debug, Default)]
pub(crate) struct WatchHandle {
    should_close: AtomicBool,
    waker: AtomicWaker,
}

impl WatchRegistry {
    /// Registers a watch until its handle is dropped.
    pub(crate) fn register(&self) -> Arc<WatchHandle> {
        let handle = Arc::new(WatchHandle::default());
        let mut list = self.list.lock();
        if list.len() == list.capacity() {
            list.retain(|handle| handle.strong_count() > 0);
            // As many watches again must start before the next pass.
            let open = list.len();
            list.reserve(open);
        }
        list.push_back(Arc::downgrade(&handle));
        handle
    }

    /// The number of open watches.
    pub(in crate::upstream) fn count(&self) -> usize {
        let mut list = self.list.lock();
        list.retain(|handle| handle.strong_count() > 0);
        list.len()
    }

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
    /// Ready when the watch should close.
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

    #[test]
    fn finished_watches_do_not_accumulate() {
        let registry = WatchRegistry::default();
        let open: Vec<_> = (0..10).map(|_| registry.register()).collect();
        for _ in 0..10_000 {
            drop(registry.register());
        }
        assert!(registry.list.lock().len() <= 4 * open.len());
        assert_eq!(registry.count(), open.len());
    }
}
