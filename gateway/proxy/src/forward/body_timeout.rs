//! Decides when to abort a silent response body.
//!
//! Only time spent waiting for the upstream counts, because the body is not polled while the client
//! does not read. The timer is created at the first wait.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// The timeout of one response body.
pub(super) struct BodyTimeout {
    pause_max: Option<Duration>,
    pause: Option<Pin<Box<Sleep>>>,
    is_waiting: bool,
    closing: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
}

impl BodyTimeout {
    /// For a finite response, which may pause for `pause_max`.
    pub(super) fn of(pause_max: Duration) -> Self {
        BodyTimeout {
            pause_max: Some(pause_max),
            pause: None,
            is_waiting: false,
            closing: None,
        }
    }

    /// For a response that may be silent for hours, such as a followed log. It ends on `closing`.
    pub(super) fn until(closing: CancellationToken) -> Self {
        BodyTimeout {
            pause_max: None,
            pause: None,
            is_waiting: false,
            closing: Some(Box::pin(closing.cancelled_owned())),
        }
    }

    /// Whether the upstream may stay silent indefinitely.
    pub(super) fn is_unlimited(&self) -> bool {
        self.pause_max.is_none()
    }

    /// Called when a frame arrives.
    pub(super) fn reset(&mut self) {
        self.is_waiting = false;
    }

    /// Called while waiting for a frame. Ready with the reason when the body must be aborted.
    pub(super) fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<&'static str> {
        if let Some(closing) = &mut self.closing
            && closing.as_mut().poll(cx).is_ready()
        {
            self.closing = None;
            return Poll::Ready("it has to end");
        }
        let Some(max) = self.pause_max else {
            return Poll::Pending;
        };
        let pause = self
            .pause
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(max)));
        if !self.is_waiting {
            self.is_waiting = true;
            pause.as_mut().reset(Instant::now() + max);
        }
        pause.as_mut().poll(cx).map(|()| "upstream body stalled")
    }
}
