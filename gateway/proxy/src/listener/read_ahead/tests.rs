//! Reading ahead, on paused time.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::{StreamExt as _, stream};
use http_body_util::StreamBody;
use sluice_core::runtime::memory::Memory;

use super::*;

static FRAME: [u8; 16 * 1024] = [7; 16 * 1024];

/// A request whose body nobody reads yet.
struct Waiting {
    body: Body,
    upload: Arc<Upload>,
    received: Arc<AtomicUsize>,
}

impl Waiting {
    fn with(body: Body, unread: Option<&Arc<Semaphore>>, is_stream: bool) -> Self {
        let received = Arc::<AtomicUsize>::default();
        let counter = Arc::clone(&received);
        let mut request = Request::new(Body::boxed(body.map_frame(move |frame| {
            counter.fetch_add(frame.data_ref().unwrap().len(), Ordering::Relaxed);
            frame
        })));
        if let Some(unread) = unread {
            request
                .extensions_mut()
                .insert(UnreadBodies(Arc::clone(unread)));
        }
        // A client may hold 8 MiB.
        let upload = Upload::of(request.body(), &Memory::of(128 << 20)).unwrap();
        read_ahead(&mut request, Arc::clone(&upload), is_stream);
        let body = request.into_body();
        Waiting {
            body,
            upload,
            received,
        }
    }

    async fn received_after(&self, time: Duration) -> usize {
        tokio::time::sleep(time).await;
        self.received.load(Ordering::Relaxed)
    }
}

fn frames(bytes: usize) -> impl futures_util::Stream<Item = Result<Frame<Bytes>, BodyError>> {
    let frame = |_| Ok(Frame::data(Bytes::from_static(&FRAME)));
    stream::iter(0..bytes / FRAME.len()).map(frame)
}

fn without_length(bytes: usize) -> Body {
    Body::boxed(StreamBody::new(frames(bytes)))
}

fn permits(count: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(count))
}

#[tokio::test(start_paused = true)]
async fn the_largest_write_is_read_at_once_and_passed_on_whole() {
    let waiting = Waiting::with(without_length(3 << 20), Some(&permits(0)), false);
    assert_eq!(waiting.received_after(STALL / 2).await, 3 << 20);
    let body = waiting.body.collect_up_to(usize::MAX).await.unwrap();
    assert!(body == vec![7; 3 << 20]);
}

#[tokio::test(start_paused = true)]
async fn the_length_is_kept_and_the_last_frame_ends_the_body() {
    let mut request = Request::new(Body::from(vec![0; 5000]));
    request.extensions_mut().insert(UnreadBodies(permits(0)));
    let upload = Upload::of(request.body(), &Memory::unlimited()).unwrap();
    read_ahead(&mut request, upload, false);
    let mut body = request.into_body();
    assert_eq!(body.size_hint().exact(), Some(5000));
    body.frame().await.unwrap().unwrap();
    assert_eq!(body.size_hint().exact(), Some(0));
    assert!(body.is_end_stream());
}

/// Reading it would also send `100 Continue`.
#[tokio::test(start_paused = true)]
async fn a_body_over_http1_stays_unread() {
    let waiting = Waiting::with(without_length(1 << 20), None, false);
    assert_eq!(waiting.received_after(STALL * 10).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_stream_keeps_the_pace_of_a_slow_consumer() {
    let mut waiting = Waiting::with(without_length(32 << 20), Some(&permits(0)), true);
    let mut passed = 0;
    while let Some(frame) = waiting.body.frame().await {
        passed += frame.unwrap().into_data().unwrap().len();
        let backlog = waiting.received_after(STALL / 2).await - passed;
        assert!(backlog <= STREAM_BACKLOG_BYTES + FRAME.len(), "{backlog}");
    }
    assert_eq!(passed, 32 << 20);
}

#[tokio::test(start_paused = true)]
async fn a_stalled_stream_stays_unread_only_while_its_connection_can_afford_that() {
    let unread = permits(1);
    let first = Waiting::with(without_length(32 << 20), Some(&unread), true);
    let received = first.received_after(STALL * 100).await;
    assert_eq!(received, STREAM_BACKLOG_BYTES + FRAME.len());

    let mut second = Waiting::with(without_length(32 << 20), Some(&unread), true);
    assert_eq!(second.upload.rejected().await.code, 429);
    for _ in 0..(8 << 20) / FRAME.len() {
        second.body.frame().await.unwrap().unwrap();
    }
    let last = second.body.frame().await;
    assert!(matches!(last, Some(Err(BodyError::Cut(_)))));

    let body = first.body.collect_up_to(usize::MAX).await.unwrap();
    assert_eq!((body.len(), unread.available_permits()), (32 << 20, 1));
}

#[tokio::test(start_paused = true)]
async fn a_reset_is_passed_on() {
    let reset = frames(1 << 20).chain(stream::iter([Err(BodyError::Reset(8))]));
    let body = Body::boxed(StreamBody::new(reset));
    let waiting = Waiting::with(body, Some(&permits(0)), false);
    let result = waiting.body.collect_up_to(usize::MAX).await;
    assert!(matches!(result, Err(BodyError::Reset(8))));
}

#[tokio::test(start_paused = true)]
async fn an_unwanted_body_is_discarded_for_a_moment_and_counts_no_longer() {
    let silent = Body::boxed(StreamBody::new(frames(1 << 20).chain(stream::pending())));
    let mut waiting = Waiting::with(silent, Some(&permits(1)), true);
    assert!(waiting.received_after(STALL * 2).await < 1 << 20);
    waiting.body = Body::Empty;
    assert_eq!(waiting.received_after(LINGER / 2).await, 1 << 20);
    assert_eq!(Arc::strong_count(&waiting.upload), 1);
    // The client's body has the other reference.
    assert_eq!(Arc::strong_count(&waiting.received), 2);
    tokio::time::sleep(LINGER).await;
    assert_eq!(Arc::strong_count(&waiting.received), 1);
}
