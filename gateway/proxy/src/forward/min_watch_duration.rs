//! The first second of a watch, in which it must not end without an event.
//!
//! client-go takes such an end for a failure and lists everything again (`VeryShortWatchError` in
//! `tools/cache/reflector.go`). Just that happens to the watches that come from an apiserver that has
//! left to one that leaves next; so their end waits. No timer is set until there is an end to hold back.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep};

/// The client's second began before ours.
const MIN_DURATION: Duration = Duration::from_secs(1);

/// After a streamed list the client counts anew, from when it has worked through it.
const MIN_DURATION_AFTER_LIST: Duration = Duration::from_millis(1500);

/// The annotation of the bookmark that ends a streamed list, spelt so in JSON and in protobuf.
const LIST_END: &[u8] = b"k8s.io/initial-events-end";

/// Within so many bytes of a bookmark's end: only the empty fields of its kind follow.
const LIST_END_WITHIN: usize = 768;

/// One watch's.
pub(super) struct MinWatchDuration {
    until: Option<Instant>,
    timer: Option<Pin<Box<Sleep>>>,
    is_listing: bool,
}

impl MinWatchDuration {
    pub(super) fn begin(is_listing: bool) -> Self {
        MinWatchDuration {
            until: Some(Instant::now() + MIN_DURATION),
            timer: None,
            is_listing,
        }
    }

    /// Events are handed on.
    pub(super) fn observe(&mut self, events: &[u8]) {
        (self.until, self.timer) = (None, None);
        let mut last = events.windows(LIST_END.len()).rev().take(LIST_END_WITHIN);
        if self.is_listing && last.any(|it| it == LIST_END) {
            self.is_listing = false;
            self.until = Some(Instant::now() + MIN_DURATION_AFTER_LIST);
        }
    }

    /// Ready when the watch may end.
    pub(super) fn poll_elapsed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(until) = self.until else {
            return Poll::Ready(());
        };
        let set = || Box::pin(tokio::time::sleep_until(until));
        self.timer.get_or_insert_with(set).as_mut().poll(cx)
    }
}
