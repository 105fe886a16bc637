//! Keeps a watch without events open for at least a second.
//!
//! client-go treats an earlier close as a failure and relists (`VeryShortWatchError` in
//! `tools/cache/reflector.go`). This would hit watches that move from a stopped apiserver to the
//! next one to stop. The timer is created only when a close has to be delayed.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep};

/// client-go's threshold. Its clock started before ours, so no margin is needed.
const MIN_DURATION: Duration = Duration::from_secs(1);

/// After a streamed list, the client restarts its clock once it has processed the list.
const MIN_DURATION_AFTER_LIST: Duration = Duration::from_millis(1500);

/// The annotation of the bookmark that ends a streamed list; the same bytes in JSON and protobuf.
pub(super) const LIST_END: &[u8] = b"k8s.io/initial-events-end";

/// How far from the bookmark's end to search. Only empty fields follow the annotation.
const LIST_END_WITHIN: usize = 768;

/// The earliest time at which one watch may close.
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

    /// Called with the events that are sent to the client.
    pub(super) fn observe(&mut self, events: &[u8]) {
        self.until = None;
        self.timer = None;
        let mut last = events.windows(LIST_END.len()).rev().take(LIST_END_WITHIN);
        if self.is_listing && last.any(|it| it == LIST_END) {
            self.is_listing = false;
            self.until = Some(Instant::now() + MIN_DURATION_AFTER_LIST);
        }
    }

    /// Ready when the watch may close.
    pub(super) fn poll_elapsed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(until) = self.until else {
            return Poll::Ready(());
        };
        let set = || Box::pin(tokio::time::sleep_until(until));
        self.timer.get_or_insert_with(set).as_mut().poll(cx)
    }
}
