//! Lets small responses overtake large ones.
//!
//! A runtime runs its tasks in order. If hundreds of lists were all ready to write, every step of a
//! node's heartbeat would wait for a frame of each. Large bodies therefore wait in a queue of their
//! thread, and everything else runs between two of them.
//!
//! The queue only wakes a body and never waits for it, so a client that stops reading delays nobody.
//! It has at most one entry for each response.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use sluice_core::body::{Body, BodyError};
use sluice_core::runtime::clock;
use tokio::sync::oneshot;

/// A body queues after it has produced this much without a pause. It is a little less than one
/// frame of a cached list, and one batch of writes.
const BURST_BYTES: usize = 52 * 1024;

/// However busy its thread is, the queue resumes one body in each such interval, so small requests
/// cannot starve lists. A burst takes about a tenth of this time.
const RESUME_EVERY: Duration = Duration::from_millis(1);

/// Dropping a sender resumes its body.
type Queue = Mutex<VecDeque<oneshot::Sender<()>>>;

thread_local! {
    /// Owned by the task that serves it, which ends when it is empty.
    static QUEUE: RefCell<Weak<Queue>> = const { RefCell::new(Weak::new()) };
}

/// A response body that lets other tasks run after each burst.
pub(super) struct Paced {
    body: Body,
    burst_bytes: usize,
    resumed: Option<oneshot::Receiver<()>>,
}

impl Paced {
    pub(super) fn new(body: Body) -> Self {
        Paced {
            body,
            burst_bytes: 0,
            resumed: None,
        }
    }
}

impl HttpBody for Paced {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.burst_bytes >= BURST_BYTES && !self.body.is_end_stream() {
            let _ = ready!(Pin::new(self.resumed.get_or_insert_with(enqueue)).poll(cx));
            self.burst_bytes = 0;
            self.resumed = None;
        }
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        self.burst_bytes = match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                self.burst_bytes + frame.data_ref().map_or(0, Bytes::len)
            }
            // A watch therefore queues only after a very large event, or with a backlog.
            _ => 0,
        };
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

fn enqueue() -> oneshot::Receiver<()> {
    let (resume, resumed) = oneshot::channel();
    match QUEUE.with_borrow(Weak::upgrade) {
        Some(queue) => queue.lock().push_back(resume),
        None => {
            let queue = Arc::new(Mutex::new(VecDeque::from([resume])));
            QUEUE.set(Arc::downgrade(&queue));
            tokio::spawn(serve(queue));
        }
    }
    resumed
}

async fn serve(queue: Arc<Queue>) {
    let mut due = 1;
    while resume(&queue, due) {
        let yielded_at = clock::now();
        // Returns after the other tasks have run and the sockets have been polled.
        tokio::task::yield_now().await;
        let intervals = clock::since(yielded_at).as_micros() / RESUME_EVERY.as_micros();
        due = usize::try_from(intervals).unwrap_or(usize::MAX).max(1);
    }
}

/// Resumes up to `count` bodies. Returns false if none was waiting.
fn resume(queue: &Queue, count: usize) -> bool {
    let mut waiting = queue.lock();
    let count = count.min(waiting.len());
    waiting.drain(..count);
    count > 0
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::{FutureExt as _, stream};
    use http_body_util::{BodyExt as _, StreamBody};
    use tokio::task::{JoinSet, yield_now};

    use super::*;

    fn frame(bytes: usize) -> Result<Frame<Bytes>, BodyError> {
        Ok(Frame::data(vec![0; bytes].into()))
    }

    fn list(frames: usize) -> Paced {
        let frames = stream::iter((0..frames).map(|_| frame(BURST_BYTES)));
        Paced::new(Body::boxed(StreamBody::new(frames)))
    }

    /// Starts 200 lists of five frames, and returns when each has sent its first.
    async fn storm() -> (JoinSet<()>, impl Fn() -> usize) {
        let mut lists = JoinSet::new();
        let sent = Arc::new(AtomicUsize::new(0));
        for _ in 0..200 {
            let mut list = list(5);
            let sent = Arc::clone(&sent);
            lists.spawn(async move {
                while list.frame().await.is_some() {
                    sent.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        tokio::spawn(async {}).await.unwrap();
        (lists, move || sent.load(Ordering::Relaxed))
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_task_waits_for_few_frames_of_many_lists() {
        let (lists, sent) = storm().await;
        assert!(sent() < 210);
        while sent() < 1000 {
            let before = sent();
            tokio::spawn(yield_now()).await.unwrap();
            assert!(sent() - before <= 3);
        }
        lists.join_all().await;
    }

    #[tokio::test(start_paused = true)]
    async fn lists_keep_their_rate_on_a_busy_thread() {
        let (_lists, sent) = storm().await;
        let before = sent();
        for _ in 0..10 {
            tokio::time::advance(20 * RESUME_EVERY).await;
        }
        assert!((150..=220).contains(&(sent() - before)), "{}", sent());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_reader_delays_no_other() {
        let mut stalled = list(5);
        stalled.frame().await;
        assert!(stalled.frame().now_or_never().is_none());
        let other = tokio::time::timeout(RESUME_EVERY, list(5).collect()).await;
        assert_eq!(other.unwrap().unwrap().to_bytes().len(), 5 * BURST_BYTES);
        assert!(stalled.frame().now_or_never().is_some());
    }

    #[test]
    fn a_watch_with_small_events_never_queues() {
        let (events, mut received) = tokio::sync::mpsc::channel(1);
        let frames = stream::poll_fn(move |cx| received.poll_recv(cx));
        let mut watch = Paced::new(Body::boxed(StreamBody::new(frames)));
        for _ in 0..10 {
            events.try_send(frame(BURST_BYTES / 2)).unwrap();
            assert!(watch.frame().now_or_never().is_some());
            assert!(watch.frame().now_or_never().is_none());
        }
    }
}
