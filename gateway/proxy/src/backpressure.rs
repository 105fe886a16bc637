//! Pauses the only stream of an HTTP/2 connection while its socket is full.
//!
//! hyper fills each stream's send buffer whether or not the socket takes anything. With thousands of
//! slow readers, those buffers are a large part of the gateway's memory. Streams that share a
//! connection do not pause, because h2 gives turns only to those that have data in their buffers.
//!
//! The count of streams also shows when a connection is idle.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;
use tokio::time::Instant;

/// The state of one socket.
#[derive(Default)]
pub(crate) struct Backpressure {
    is_full: AtomicBool,
    streams: AtomicUsize,
    stream_closed_at: Mutex<Option<Instant>>,
    resumed: Arc<Notify>,
}

impl Backpressure {
    /// To be called by the connection's task after each attempt to flush.
    pub(crate) fn set_full(&self, is_full: bool) {
        if self.is_full() != is_full {
            self.is_full.store(is_full, Ordering::SeqCst);
            if !is_full {
                self.resumed.notify_waiters();
            }
        }
    }

    /// Completes when no stream has been open for `timeout`.
    pub(crate) async fn idle_for(&self, timeout: Duration) {
        let mut since = Instant::now();
        loop {
            tokio::time::sleep_until(since + timeout).await;
            let has_streams = self.streams.load(Ordering::SeqCst) > 0;
            since = match *self.stream_closed_at.lock() {
                _ if has_streams => Instant::now(),
                Some(closed_at) if closed_at > since => closed_at,
                _ => return,
            };
        }
    }

    fn must_pause(&self) -> bool {
        self.is_full() && self.streams.load(Ordering::SeqCst) == 1
    }

    fn is_full(&self) -> bool {
        self.is_full.load(Ordering::SeqCst)
    }
}

/// An open stream, which can wait for space in the socket.
pub(crate) struct SpaceWaiter {
    socket: Arc<Backpressure>,
    resumed: Option<Pin<Box<OwnedNotified>>>,
}

impl SpaceWaiter {
    pub(crate) fn new(socket: Arc<Backpressure>) -> Self {
        socket.streams.fetch_add(1, Ordering::SeqCst);
        if socket.is_full() {
            socket.resumed.notify_waiters();
        }
        let resumed = None;
        SpaceWaiter { socket, resumed }
    }

    /// If the stream must pause, waits until the socket is flushed or another stream opens.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.socket.must_pause() {
            let subscribe = || Box::pin(Arc::clone(&self.socket.resumed).notified_owned());
            let resumed = self.resumed.get_or_insert_with(subscribe);
            // Another thread may have notified just before the subscription.
            if self.socket.must_pause() {
                ready!(resumed.as_mut().poll(cx));
            }
        }
        self.resumed = None;
        Poll::Ready(())
    }
}

impl Drop for SpaceWaiter {
    fn drop(&mut self) {
        *self.socket.stream_closed_at.lock() = Some(Instant::now());
        self.socket.streams.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::task::JoinHandle;

    use super::*;

    fn open_stream(socket: &Arc<Backpressure>) -> JoinHandle<()> {
        let mut waiter = SpaceWaiter::new(Arc::clone(socket));
        tokio::spawn(poll_fn(move |cx| waiter.poll(cx)))
    }

    async fn is_paused(stream: &JoinHandle<()>) -> bool {
        tokio::time::sleep(Duration::from_secs(1)).await;
        !stream.is_finished()
    }

    #[tokio::test(start_paused = true)]
    async fn idle_time_counts_from_the_end_of_the_last_stream() {
        for seconds in [0, 10, 1000] {
            let socket = Arc::new(Backpressure::default());
            let start = Instant::now();
            let stream = SpaceWaiter::new(Arc::clone(&socket));
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                drop(stream);
            });
            socket.idle_for(Duration::from_secs(90)).await;
            assert_eq!(start.elapsed().as_secs(), seconds + 90);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_flush_resumes_the_stream_even_if_the_socket_fills_again() {
        let socket = Arc::new(Backpressure::default());
        socket.set_full(true);
        let list = open_stream(&socket);
        assert!(is_paused(&list).await);
        socket.set_full(false);
        socket.set_full(true);
        assert!(!is_paused(&list).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_pauses_only_while_it_has_the_connection_to_itself() {
        let socket = Arc::new(Backpressure::default());
        socket.set_full(true);
        let list = open_stream(&socket);
        assert!(is_paused(&list).await);
        let watch = SpaceWaiter::new(Arc::clone(&socket));
        assert!(!is_paused(&list).await);
        assert!(!is_paused(&open_stream(&socket)).await);
        drop(watch);
        assert!(is_paused(&open_stream(&socket)).await);
    }
}
