//! Joins the writes of an HTTP/2 connection into few TLS records and system calls.
//!
//! h2 flushes after every DATA frame. [`Batched`] collects those writes, and the task that polls the
//! connection sends them with one [`Batched::send`] after each poll. An idle connection holds no
//! buffer.

use std::cell::Cell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::backpressure::Backpressure;

/// Four full TLS records, which is as much as rustls buffers.
const BATCH_BYTES_MAX: usize = 64 * 1024;

/// Unused bytes before a batch. rustls copies the batch behind the five-byte header of a record, and
/// both buffers start on a page. Some AMD processors take 35 times as long for a copy whose target
/// is a few bytes further into its page than its source.
const PADDING_BYTES: usize = 2048 + 5;

const BUFFER_BYTES: usize = PADDING_BYTES + BATCH_BYTES_MAX;

thread_local! {
    /// Most batches are sent in the poll that filled them, so one buffer serves a whole thread.
    static SPARE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A stream shared by hyper and the task that polls hyper. Flushing it does nothing, and shutting it
/// down only sends the batch: closing is left to that task.
pub(crate) struct Batched<S>(Arc<Mutex<State<S>>>);

struct State<S> {
    stream: S,
    buffer: Vec<u8>,
    /// The end of the padding, and of what `stream` has taken from `buffer`.
    written: usize,
    /// To save memory, no batch is collected until the last has left `stream`, or the peer has sent more.
    is_blocked: bool,
    backpressure: Arc<Backpressure>,
}

impl<S: AsyncWrite + Unpin> Batched<S> {
    pub(crate) fn new(stream: S) -> Self {
        Batched(Arc::new(Mutex::new(State {
            stream,
            buffer: Vec::new(),
            written: PADDING_BYTES,
            is_blocked: false,
            backpressure: Arc::default(),
        })))
    }

    /// Sends what was written. If the socket is full, the task is woken when it has space again.
    ///
    /// Errors are left to the read side: the peer's GOAWAY may still be waiting there.
    pub(crate) fn send(&self, cx: &mut Context<'_>) {
        let _ = self.0.lock().poll_send(cx);
    }

    pub(crate) fn backpressure(&self) -> Arc<Backpressure> {
        Arc::clone(&self.0.lock().backpressure)
    }

    pub(crate) fn with_stream<T>(&self, action: impl FnOnce(&mut S) -> T) -> T {
        action(&mut self.0.lock().stream)
    }
}

impl<S> Clone for Batched<S> {
    fn clone(&self) -> Self {
        Batched(Arc::clone(&self.0))
    }
}

impl<S: AsyncWrite + Unpin> State<S> {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = self.poll_write_and_flush(cx);
        self.is_blocked = polled.is_pending();
        self.backpressure.set_full(self.is_blocked);
        polled
    }

    fn poll_write_and_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(rest @ [_, ..]) = self.buffer.get(self.written..) {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written += count,
            }
        }
        if self.buffer.capacity() > 0 {
            self.written = PADDING_BYTES;
            self.buffer.truncate(PADDING_BYTES);
            SPARE_BUFFER.set(std::mem::take(&mut self.buffer));
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Batched<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        let read = ready!(Pin::new(&mut state.stream).poll_read(cx, buf));
        // This may be a PING, after which h2 reads nothing more until it has written the reply.
        state.is_blocked = false;
        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Batched<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.lock();
        if state.is_blocked || state.buffer.len() == BUFFER_BYTES {
            ready!(state.poll_send(cx))?;
        }
        if state.buffer.capacity() == 0 {
            state.buffer = SPARE_BUFFER.take();
            state.buffer.resize(PADDING_BYTES, 0);
            state.buffer.reserve_exact(BATCH_BYTES_MAX);
        }
        let before = state.buffer.len();
        for buf in bufs {
            let count = buf.len().min(BUFFER_BYTES - state.buffer.len());
            state.buffer.extend_from_slice(buf.split_at(count).0);
        }
        Poll::Ready(Ok(state.buffer.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().poll_send(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter, duplex};

    use super::*;

    #[tokio::test]
    async fn writes_arrive_in_order_through_a_small_socket() {
        let (near, mut far) = duplex(1000);
        let mut batched = Batched::new(near);
        let sent: Vec<u8> = (0..=250).cycle().take(3 * BATCH_BYTES_MAX + 7).collect();
        let mut received = vec![0; sent.len()];
        let writing = async {
            for piece in sent.chunks(5000) {
                batched.write_all(piece).await.unwrap();
            }
            batched.shutdown().await.unwrap();
        };
        let ((), read) = tokio::join!(writing, far.read_exact(&mut received));
        read.unwrap();
        assert!(received == sent);
        assert_eq!(batched.0.lock().buffer.capacity(), 0);
    }

    #[tokio::test]
    async fn a_peer_that_does_not_read_stops_the_writer() {
        let (near, _far) = duplex(1);
        let mut batched = Batched::new(near);
        batched.write_all(&vec![0; BATCH_BYTES_MAX]).await.unwrap();
        assert!(batched.write(b"x").now_or_never().is_none());
    }

    #[tokio::test]
    async fn no_batch_is_collected_while_the_stream_still_holds_the_last() {
        let (near, mut far) = duplex(1000);
        // Like rustls, it takes a whole batch although the socket is full.
        let mut batched = Batched::new(BufWriter::with_capacity(2 * BATCH_BYTES_MAX, near));
        batched.write_all(&vec![0; BATCH_BYTES_MAX]).await.unwrap();
        for _ in 0..2 {
            assert!(batched.write(b"x").now_or_never().is_none());
        }
        assert_eq!(batched.0.lock().buffer.capacity(), 0);

        let mut received = vec![0; BATCH_BYTES_MAX];
        let (written, read) = tokio::join!(batched.write(b"x"), far.read_exact(&mut received));
        assert_eq!((written.unwrap(), read.unwrap()), (1, BATCH_BYTES_MAX));
    }

    #[tokio::test]
    async fn a_reply_is_collected_although_the_socket_is_full() {
        let (near, mut far) = duplex(1000);
        let mut batched = Batched::new(BufWriter::with_capacity(2 * BATCH_BYTES_MAX, near));
        batched.write_all(&vec![0; BATCH_BYTES_MAX]).await.unwrap();
        assert!(batched.write(b"x").now_or_never().is_none());
        far.write_all(b"ping").await.unwrap();
        batched.read_exact(&mut [0; 4]).await.unwrap();
        assert_eq!(batched.write(b"pong").now_or_never().unwrap().unwrap(), 4);
    }
}
