//! Checks what a client sends over HTTP/1.1 before hyper reads it.
//!
//! hyper is lenient: it accepts bare newlines, and lets Transfer-Encoding override Content-Length. A
//! proxy in front of the gateway may find other requests in the same bytes, so the framing must pass
//! [`Strict`]. The guard also limits the time for a request's headers, and lingers on a connection
//! that closes in the middle of a request.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use sluice_core::net::socket;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Sleep;
use tokio_rustls::server::TlsStream;

use super::ConnectionState;
use super::strict::Strict;
use crate::listener::ListenerOptions;
use crate::listener::linger::Linger;

/// Replaces rejected bytes. It is not valid HTTP/1.1, so hyper responds with 400 and closes. Inside
/// a chunk extension, hyper rejects only the bare newline.
pub const POISON: &[u8] = b"\0\n\r\n\r\n";

/// For a client to finish sending a rejected request; 3 MiB take this long at 2.5 Mbit/s.
const LINGER: Duration = Duration::from_secs(10);

/// Lines may exceed the header limit by this factor, so that they get hyper's 431 and not a 400.
const LINE_LIMIT_FACTOR: usize = 4;

/// A connection's stream, checked as it is read.
pub(super) struct Guarded {
    inner: Box<TlsStream<TcpStream>>,
    guard: Guard,
    /// Counted from the first pause in a request's headers.
    header_timeout: Duration,
    header_deadline: Option<HeaderDeadline>,
    linger: Option<Linger>,
    state: Arc<ConnectionState>,
}

/// The deadline of a request whose headers have paused.
struct HeaderDeadline {
    /// The number of the request on its connection.
    request: u64,
    timer: Pin<Box<Sleep>>,
}

enum Guard {
    Strict(Strict),
    /// Rejected: the rest of the poison is read, then the end of the stream.
    Poisoned(&'static [u8]),
}

impl Guarded {
    pub(super) fn new(
        inner: Box<TlsStream<TcpStream>>,
        options: &ListenerOptions,
        state: Arc<ConnectionState>,
    ) -> Self {
        let line_bytes_max = options.header_bytes_max as usize * LINE_LIMIT_FACTOR;
        Guarded {
            inner,
            guard: Guard::Strict(Strict::new(line_bytes_max)),
            header_timeout: options.first_request_timeout,
            header_deadline: None,
            linger: None,
            state,
        }
    }

    /// Called when there is nothing to read; ready when a request's headers have taken too long.
    fn poll_header_timeout(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        let request = match &self.guard {
            Guard::Strict(strict) if strict.is_in_headers() => Some(strict.requests()),
            _ => None,
        };
        // A deadline lasts as long as the headers of its request, so sending them byte by byte does
        // not extend it.
        self.header_deadline
            .take_if(|deadline| Some(deadline.request) != request);
        let Some(request) = request else {
            return Poll::Pending;
        };
        let start = || HeaderDeadline {
            request,
            timer: Box::pin(tokio::time::sleep(self.header_timeout)),
        };
        let deadline = self.header_deadline.get_or_insert_with(start);
        ready!(deadline.timer.as_mut().poll(cx));
        Poll::Ready(io::ErrorKind::TimedOut.into())
    }

    fn may_have_unread_request(&self) -> bool {
        match &self.guard {
            Guard::Strict(strict) => strict.is_in_request(),
            Guard::Poisoned(_) => true,
        }
    }
}

impl AsyncRead for Guarded {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let strict = match &mut this.guard {
            Guard::Strict(strict) => strict,
            Guard::Poisoned(rest) => {
                copy_into(rest, buf);
                return Poll::Ready(Ok(()));
            }
        };
        let before = buf.filled().len();
        if Pin::new(&mut this.inner).poll_read(cx, buf)?.is_pending() {
            return this.poll_header_timeout(cx).map(Err);
        }
        let checked = strict.take(buf.filled().get(before..).unwrap_or_default());
        let is_reading_headers = &this.state.is_reading_headers;
        is_reading_headers.store(strict.is_in_headers(), Ordering::Relaxed);
        if let Err(invalid) = checked {
            tracing::debug!(reason = invalid.reason, "invalid HTTP/1.1 request");
            buf.set_filled(before + invalid.at);
            let mut rest = POISON;
            copy_into(&mut rest, buf);
            this.guard = Guard::Poisoned(rest);
        }
        Poll::Ready(Ok(()))
    }
}

/// Moves as much of `rest` into `buf` as fits.
fn copy_into(rest: &mut &'static [u8], buf: &mut ReadBuf<'_>) {
    let (now, later) = rest.split_at(rest.len().min(buf.remaining()));
    buf.put_slice(now);
    *rest = later;
}

impl AsyncWrite for Guarded {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.state.is_upgrading.swap(false, Ordering::Relaxed) {
            socket::allow_pauses(self.inner.get_ref().0);
        }
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.linger.is_none() {
            ready!(Pin::new(&mut this.inner).poll_shutdown(cx))?;
            if !this.may_have_unread_request() {
                return Poll::Ready(Ok(()));
            }
        }
        let linger = this.linger.get_or_insert_with(|| Linger::new(LINGER));
        linger.poll(this.inner.get_mut().0, cx).map(Ok)
    }
}
