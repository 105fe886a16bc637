//! Looks at what a client sends over HTTP/1.1 before the library does, and ends what is no honest
//! speech.
//!
//! The library reads generously, as its makers must: it takes bare newlines, lets a content-length
//! give way to a transfer-encoding. A gateway has readers before and behind it who may see other
//! requests in the same bytes, so heads and bodies are held to the letter ([`Strict`]). That is a
//! plain state machine; this file puts it into the stream, and bounds the time that a head may take.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use sluice_core::net::socket;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Sleep;
use tokio_rustls::server::TlsStream;

use super::parking::Parking;
use super::strict::Strict;
use crate::listener::ListenerOptions;

/// What takes the place of bytes that were refused: no reading of HTTP/1.1 makes a request of it,
/// so that the library answers 400 and closes.
const POISON: &[u8] = b"\0\r\n\r\n";

/// Of a request, what is gathered before the library is called for: what its first buffer takes. It
/// makes slow clients cheap, and is no defence: chunks, and requests that find hyper awake, pass it.
const GATHERED_MAX: usize = 8 * 1024;

/// A connection's stream with a guard on what is read. It outlives hyper's connection over it.
pub(super) struct Guarded<S> {
    inner: S,
    guard: Guard,
    /// What was read and judged, and then given back.
    front: Bytes,
    /// For a head, from its first pause.
    patience: Duration,
    /// The number of a head that has paused, and the end of its time.
    late: Option<(u64, Pin<Box<Sleep>>)>,
    parking: Arc<Parking>,
}

enum Guard {
    Strict(Strict),
    /// Refused; what is left of the poison, then the end.
    Poisoned(&'static [u8]),
}

impl<S> Guarded<S> {
    pub(super) fn new(inner: S, options: &ListenerOptions, parking: Arc<Parking>) -> Self {
        let head_bytes_max = usize::try_from(options.header_bytes_max).unwrap_or(usize::MAX);
        let guard = Guard::Strict(Strict::new(head_bytes_max));
        Guarded {
            inner,
            guard,
            front: Bytes::new(),
            patience: options.first_request_timeout,
            late: None,
            parking,
        }
    }

    /// Takes back what was read and not used: it is read again before all else.
    pub(super) fn put_back(&mut self, unused: Bytes) {
        debug_assert!(self.front.is_empty(), "what was put back is read first");
        if !unused.is_empty() {
            self.front = unused;
        } // else it would hold the buffer that it was read into
    }
}

impl<S: AsyncRead + Unpin> Guarded<S> {
    /// Ready when a head is there, or much of one, or the end: yes where a content is worth waiting
    /// for. All of it is read again.
    pub(super) fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        let goes_on = ready!(self.poll_gather(cx, Strict::is_amid_head))?;
        Poll::Ready(Ok(
            goes_on && self.strict().is_some_and(Strict::is_amid_content)
        ))
    }

    /// Ready when that content is there, or much of it, or the end.
    pub(super) fn poll_content(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_gather(cx, Strict::is_amid_content).map_ok(drop)
    }

    /// Reads while a part is under way. No when a request or the stream has ended, or there is enough.
    fn poll_gather(
        &mut self,
        cx: &mut Context<'_>,
        is_amid: fn(&Strict) -> bool,
    ) -> Poll<io::Result<bool>> {
        let requests = self.strict().map(Strict::requests);
        while self.front.is_empty() || self.strict().is_some_and(is_amid) {
            let mut room = [0; GATHERED_MAX];
            let mut read = ReadBuf::new(room.get_mut(self.front.len()..).unwrap_or_default());
            ready!(self.poll_judged(cx, &mut read))?;
            self.front = [&self.front, read.filled()].concat().into();
            let has_ended =
                read.filled().is_empty() || self.strict().map(Strict::requests) != requests;
            if has_ended || read.remaining() == 0 {
                return Poll::Ready(Ok(false));
            }
        }
        Poll::Ready(Ok(true))
    }

    fn strict(&self) -> Option<&Strict> {
        match &self.guard {
            Guard::Strict(strict) => Some(strict),
            Guard::Poisoned(_) => None,
        }
    }

    /// The number of the head of which a part has come.
    fn unfinished_head(&self) -> Option<u64> {
        self.strict()
            .filter(|it| it.is_amid_head())
            .map(Strict::requests)
    }

    /// Nothing has come: ready when a head has taken too long.
    fn poll_late(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        let head = self.unfinished_head();
        self.late.take_if(|(number, _)| Some(*number) != head);
        let Some(head) = head else {
            return Poll::Pending;
        };
        let begin = || (head, Box::pin(tokio::time::sleep(self.patience)));
        let (_, timer) = self.late.get_or_insert_with(begin);
        ready!(timer.as_mut().poll(cx));
        Poll::Ready(io::ErrorKind::TimedOut.into())
    }

    fn poll_judged(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        match &mut self.guard {
            Guard::Poisoned(rest) => give(rest, buf),
            Guard::Strict(strict) => {
                if Pin::new(&mut self.inner).poll_read(cx, buf)?.is_pending() {
                    return self.poll_late(cx).map(Err);
                }
                let new = buf.filled().get(before..).unwrap_or_default();
                let taken = strict.take(new);
                self.parking.amid_head(!strict.is_between_requests());
                if let Err(fault) = taken {
                    tracing::debug!(reason = fault.reason, "a request that is none");
                    buf.set_filled(before + fault.at);
                    let mut rest = POISON;
                    give(&mut rest, buf);
                    self.guard = Guard::Poisoned(rest);
                    self.parking.amid_head(true);
                }
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Guarded<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.front.is_empty() {
            return self.poll_judged(cx, buf);
        }
        let now = self.front.len().min(buf.remaining());
        buf.put_slice(&self.front.split_to(now));
        Poll::Ready(Ok(()))
    }
}

/// As much of `rest` as there is room for.
fn give(rest: &mut &'static [u8], buf: &mut ReadBuf<'_>) {
    let (now, later) = rest.split_at(rest.len().min(buf.remaining()));
    buf.put_slice(now);
    *rest = later;
}

impl AsyncWrite for Guarded<TlsStream<TcpStream>> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.parking.unsent(true);
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.parking.unsent(true);
        Pin::new(&mut self.inner).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.parking.take_tunnel() {
            socket::allow_pauses(self.inner.get_ref().0);
        }
        // hyper flushes once it has written all it has.
        let flushed = Pin::new(&mut self.inner).poll_flush(cx);
        self.parking.unsent(!matches!(flushed, Poll::Ready(Ok(()))));
        if flushed.is_ready() && self.parking.flushed() {
            cx.waker().wake_by_ref();
        }
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.parking.keeps_open() {
            return Poll::Ready(Ok(())); // only hyper ends here
        }
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Buf as _;

    use super::*;

    struct Buffer(#[expect(dead_code, reason = "held, and counted")] Arc<()>);

    impl AsRef<[u8]> for Buffer {
        fn as_ref(&self) -> &[u8] {
            b"GET"
        }
    }

    /// A rest of nothing is still a part of what it is the rest of.
    #[test]
    fn nothing_that_is_put_back_holds_no_buffer() {
        let held = Arc::new(());
        let mut stream = Guarded::new((), &ListenerOptions::default(), Arc::default());
        let mut read = Bytes::from_owner(Buffer(Arc::clone(&held)));
        read.advance(3);
        stream.put_back(read);
        assert_eq!(Arc::strong_count(&held), 1);
        let mut read = Bytes::from_owner(Buffer(Arc::clone(&held)));
        read.advance(1);
        stream.put_back(read);
        assert_eq!(stream.front, b"ET"[..]);
    }
}
