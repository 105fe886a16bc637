//! hyper's connection, from a request until the stream can be taken out of it again.
//!
//! When that is, [`parking`](super::parking) says. It knows nothing of timeouts or of the drain.

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use hyper::server::conn::http1::UpgradeableConnection;
use hyper_util::rt::TokioIo;
use sluice_core::context::Connection;

use super::Stream;
use super::parking::{Nap, Parking};
use super::service::{PerConnection, Watched};

type Http = UpgradeableConnection<TokioIo<Stream>, PerConnection>;

/// A connection that has, or may soon have, something to do.
pub(super) struct Awake<'a> {
    /// There until it is parked.
    pub(super) serving: Option<Http>,
    pub(super) facts: &'a Connection,
    pub(super) watched: &'a Watched,
    pub(super) parking: &'a Parking,
}

impl Awake<'_> {
    pub(super) fn leave(&mut self) {
        if let Some(serving) = &mut self.serving {
            Pin::new(serving).graceful_shutdown();
        }
    }

    /// Ready when it is over, or with what is to be parked.
    pub(super) fn poll(
        &mut self,
        nap: &mut Nap,
        cx: &mut Context<'_>,
    ) -> Poll<Option<(Stream, PerConnection)>> {
        let Some(serving) = &mut self.serving else {
            return Poll::Ready(None);
        };
        if let Poll::Ready(over) = Pin::new(serving).poll(cx) {
            if let Err(error) = over {
                tracing::debug!(peer = %self.facts.peer, %error, "connection broke");
            }
            return Poll::Ready(None);
        }
        let may_rest = self.watched.seen_request.load(Ordering::Relaxed)
            && !self.watched.is_old.load(Ordering::Relaxed);
        if !may_rest || nap.poll_due(self.parking, cx).is_pending() {
            return Poll::Pending;
        }
        self.poll_park(cx)
    }

    /// Takes the stream out of hyper's connection, which waits for a head and has nothing else to
    /// do: told to leave it ends at once, and reads and writes nothing.
    fn poll_park(&mut self, cx: &mut Context<'_>) -> Poll<Option<(Stream, PerConnection)>> {
        self.parking.begin();
        self.leave();
        let over = self
            .serving
            .as_mut()
            .map(|serving| Pin::new(serving).poll(cx));
        if over.is_some_and(|over| over.is_pending()) {
            self.parking.end(); // it was not at rest after all, and closes when it is
            return Poll::Pending;
        }
        let parts = self.serving.take().and_then(Http::into_parts);
        Poll::Ready(parts.map(|parts| {
            let mut stream = parts.io.into_inner();
            stream.put_back(parts.read_buf);
            (stream, parts.service)
        }))
    }
}
