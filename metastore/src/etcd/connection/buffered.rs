//! Buffers a connection's output, so that many responses share one write.
//!
//! h2 writes and flushes frame by frame. Here the frames only fill a buffer, which the connection's
//! task drains when it has nothing more to add. A full buffer is written at once, so a peer that
//! does not read stalls its own connection.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::authority::AuthorityFilter;

/// The buffer size that forces a write: what a loopback socket takes at once, or a few hundred
/// responses.
const GATHER_BYTES: usize = 64 * 1024;
/// A larger empty buffer is freed, so that idle connections hold little memory.
const KEEP_BYTES: usize = 4 * 1024;

/// The frame header of a ping acknowledgement: length, type, flags and stream zero.
const PONG_HEAD: [u8; 9] = [0, 0, 8, 6, 1, 0, 0, 0, 0];
const PONG_BYTES: usize = PONG_HEAD.len() + 8;

/// A socket with its read and write buffers.
struct Socket<S> {
    io: S,
    /// Read before HTTP/2 began, or held back by the filter.
    ahead: BytesMut,
    filter: AuthorityFilter,
    out: BytesMut,
    /// The bytes read so far, which show that the peer is alive.
    bytes_read: u64,
}

impl<S: AsyncWrite + Unpin> Socket<S> {
    /// Writes the buffer, then flushes even if it was empty, because TLS may still hold data.
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.out.is_empty() {
            let written = ready!(Pin::new(&mut self.io).poll_write(cx, &self.out))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.out.advance(written);
        }
        if self.out.capacity() > KEEP_BYTES {
            self.out = BytesMut::new();
        }
        Pin::new(&mut self.io).poll_flush(cx)
    }
}

/// A handle to the socket. h2 has one, and the connection's task the other.
pub(super) struct BufferedSocket<S>(Arc<Mutex<Socket<S>>>);

impl<S: AsyncRead + AsyncWrite + Unpin> BufferedSocket<S> {
    /// Returns both handles. `ahead` is read before anything from the socket.
    pub(super) fn new(io: S, ahead: BytesMut) -> (Self, Self) {
        let socket = Socket {
            io,
            ahead,
            filter: AuthorityFilter::new(),
            out: BytesMut::new(),
            bytes_read: 0,
        };
        let one = Arc::new(Mutex::new(socket));
        (BufferedSocket(Arc::clone(&one)), BufferedSocket(one))
    }

    pub(super) fn poll_drain(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().poll_drain(cx)
    }

    /// Whether the buffer holds exactly one ping acknowledgement.
    pub(super) fn is_lone_pong(&self) -> bool {
        let socket = self.0.lock();
        socket.out.len() == PONG_BYTES && socket.out.starts_with(&PONG_HEAD)
    }

    /// How many bytes were read so far.
    pub(super) fn bytes_read(&self) -> u64 {
        self.0.lock().bytes_read
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BufferedSocket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let socket = &mut *self.0.lock();
        let before = buf.filled().len();
        loop {
            if !socket.ahead.is_empty() {
                let count = socket.filter.release(&mut socket.ahead, buf.remaining());
                if count > 0 {
                    buf.put_slice(&socket.ahead.split_to(count));
                    if socket.ahead.is_empty() {
                        // Frees the allocation, which most connections never need again.
                        socket.ahead = BytesMut::new();
                    }
                    return Poll::Ready(Ok(()));
                }
            }
            ready!(Pin::new(&mut socket.io).poll_read(cx, buf))?;
            let read = buf.filled().get(before..).unwrap_or_default();
            socket.bytes_read += read.len() as u64;
            if read.is_empty() || !socket.filter.is_active() {
                return Poll::Ready(Ok(()));
            }
            socket.ahead.extend_from_slice(read);
            buf.set_filled(before);
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BufferedSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut socket = self.0.lock();
        if socket.out.len() >= GATHER_BYTES {
            ready!(socket.poll_drain(cx))?;
        }
        let before = socket.out.len();
        for buf in bufs {
            socket.out.extend_from_slice(buf);
        }
        Poll::Ready(Ok(socket.out.len() - before))
    }

    /// This copies anyway, and h2 then skips a copy of its own.
    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does nothing, because the connection's task drains the buffer.
    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut socket = self.0.lock();
        ready!(socket.poll_drain(cx))?;
        Pin::new(&mut socket.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn writes_wait_for_the_drain_and_keep_their_order() {
        let (near, mut far) = tokio::io::duplex(1024 * 1024);
        let (mut http, buffered) = BufferedSocket::new(near, BytesMut::from(&b"ahead, "[..]));
        far.write_all(b"behind").await.unwrap();
        let mut read = vec![0; 13];
        http.read_exact(&mut read).await.unwrap();
        assert_eq!(
            (read.as_slice(), buffered.bytes_read()),
            (&b"ahead, behind"[..], 6)
        );

        http.write_all(b"one ").await.unwrap();
        http.flush().await.unwrap();
        let mut byte = [0];
        let nothing = futures_util::FutureExt::now_or_never(far.read(&mut byte));
        assert!(nothing.is_none(), "nothing leaves before the drain");
        http.write_all(b"two").await.unwrap();
        poll_fn(|cx| buffered.poll_drain(cx)).await.unwrap();
        let mut read = vec![0; 7];
        far.read_exact(&mut read).await.unwrap();
        assert_eq!(read, b"one two");
    }

    /// Like TLS, this writer accepts bytes that the socket cannot take yet.
    #[tokio::test]
    async fn drain_flushes_the_inner_writer() {
        let (near, mut far) = tokio::io::duplex(16);
        let (mut http, buffered) =
            BufferedSocket::new(tokio::io::BufWriter::new(near), BytesMut::new());
        http.write_all(&[7; 100]).await.unwrap();
        drop(http);
        tokio::spawn(poll_fn(move |cx| buffered.poll_drain(cx)));
        assert_eq!(far.read_to_end(&mut Vec::new()).await.unwrap(), 100);
    }

    #[tokio::test]
    async fn full_buffer_blocks_writes() {
        let (near, far) = tokio::io::duplex(1024);
        let (mut http, _line) = BufferedSocket::new(near, BytesMut::new());
        let block = vec![7; GATHER_BYTES];
        http.write_all(&block).await.unwrap();
        let more = futures_util::FutureExt::now_or_never(http.write_all(&block));
        assert!(
            more.is_none(),
            "the buffer is full and the peer takes nothing"
        );
        drop(far);
    }
}
