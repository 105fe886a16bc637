//! Discards what a client still sends after its connection was shut down.
//!
//! Closing a socket with unread data resets it. A client that is still writing its request would then
//! see a broken connection instead of the response.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Sleep;

/// Ten times the largest body that a kube-apiserver accepts.
const BYTES_MAX: usize = 32 << 20;

/// See the module.
pub(super) struct Linger {
    deadline: Pin<Box<Sleep>>,
    discarded: usize,
}

impl Linger {
    pub(super) fn new(timeout: Duration) -> Self {
        Linger {
            deadline: Box::pin(tokio::time::sleep(timeout)),
            discarded: 0,
        }
    }

    /// Ready when the client has closed its side, or a limit is reached.
    pub(super) fn poll(&mut self, socket: &mut TcpStream, cx: &mut Context<'_>) -> Poll<()> {
        let mut buffer = [0; 16 * 1024];
        while self.discarded < BYTES_MAX && self.deadline.as_mut().poll(cx).is_pending() {
            let mut read = ReadBuf::new(&mut buffer);
            let result = ready!(Pin::new(&mut *socket).poll_read(cx, &mut read));
            if result.is_err() || read.filled().is_empty() {
                break;
            }
            self.discarded += read.filled().len();
        }
        Poll::Ready(())
    }
}
