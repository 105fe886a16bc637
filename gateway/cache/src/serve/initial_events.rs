//! Finds the end of a watch's initial events where no bookmark marks it.
//!
//! The result is an estimate. It only ends waits and counts, and never decides what a client gets.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame};
use sluice_core::body::{Body, BodyError};
use sluice_core::request::RequestInfo;
use tokio::time::{Instant, Sleep, sleep};

/// An apiserver writes initial events one after another, and even a busy one pauses for less.
const PAUSE: Duration = Duration::from_millis(250);

/// The later events of a busy resource may never pause. After this long, any gap is the end.
const DURATION_MAX: Duration = Duration::from_secs(5);

/// Whether it is a watch whose initial events may end without a bookmark.
pub(super) fn lacks_end_marker(info: &RequestInfo) -> bool {
    let is_marked = info.send_initial_events() == Some(true) && info.allow_watch_bookmarks();
    info.is_watch() && !is_marked
}

/// Calls `on_end` with the bytes so far when `source` first pauses. A slow reader causes no pause.
pub(super) fn at_first_pause(source: Body, on_end: impl FnOnce(u64) + Send + 'static) -> Body {
    let listing = Listing {
        on_end: Box::new(on_end),
        bytes: 0,
        deadline: Instant::now() + DURATION_MAX,
        timer: Box::pin(sleep(PAUSE)),
        is_paused: false,
    };
    Body::boxed(UntilPause {
        source,
        listing: Some(listing),
    })
}

struct Listing {
    on_end: Box<dyn FnOnce(u64) + Send>,
    bytes: u64,
    deadline: Instant,
    timer: Pin<Box<Sleep>>,
    /// The source has had nothing since the timer was set.
    is_paused: bool,
}

impl Listing {
    /// To be called while the source has nothing.
    fn has_ended(&mut self, cx: &mut Context<'_>) -> bool {
        if !self.is_paused {
            self.is_paused = true;
            let end = self.deadline.min(Instant::now() + PAUSE);
            self.timer.as_mut().reset(end);
        }
        self.timer.as_mut().poll(cx).is_ready()
    }
}

struct UntilPause {
    source: Body,
    /// `None` once the initial events are over.
    listing: Option<Listing>,
}

impl HttpBody for UntilPause {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.source).poll_frame(cx);
        match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(listing) = &mut this.listing {
                    listing.bytes += frame.data_ref().map_or(0, |data| data.len() as u64);
                    listing.is_paused = false;
                }
            }
            Poll::Ready(_) => this.listing = None,
            Poll::Pending => {
                if let Some(listing) = this.listing.take_if(|listing| listing.has_ended(cx)) {
                    (listing.on_end)(listing.bytes);
                }
            }
        }
        polled
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;
    use http_body_util::{BodyExt as _, StreamBody};
    use tokio::sync::oneshot;

    use super::*;

    /// When the end is found in `count` events of one byte, and after how many of them.
    async fn find_end(count: usize, written_every: u64, read_every: u64) -> (u128, u64) {
        let event = move |_| async move {
            sleep(Duration::from_millis(written_every)).await;
            Ok::<_, BodyError>(Frame::data(Bytes::from_static(b"e")))
        };
        let events = futures_util::stream::iter(0..count).then(event);
        let events = events.chain(futures_util::stream::pending());
        let source = Body::boxed(StreamBody::new(Box::pin(events)));
        let began = Instant::now();
        let (sender, found) = oneshot::channel();
        let mut body = at_first_pause(source, move |bytes| {
            sender.send((began.elapsed().as_millis(), bytes)).unwrap();
        });
        tokio::spawn(async move {
            while body.frame().await.is_some() {
                sleep(Duration::from_millis(read_every)).await;
            }
        });
        found.await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn initial_events_end_when_their_source_pauses() {
        assert_eq!(find_end(0, 0, 0).await, (250, 0));
        assert_eq!(find_end(10, 100, 0).await, (1250, 10));
        assert_eq!(find_end(3, 1, 1000).await, (3253, 3));
    }

    #[tokio::test(start_paused = true)]
    async fn events_that_never_pause_are_not_initial_for_ever() {
        assert_eq!(find_end(1000, 150, 0).await, (5000, 33));
    }
}
