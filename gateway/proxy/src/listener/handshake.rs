//! TLS handshakes, so that a crowd of them starves neither who is in nor who comes honestly.
//!
//! ```text
//! a place -> the client's hello -> a turn: our answer -> the client's last word -> a turn: its check
//! ```
//! Places bound the memory, turns the share of the processors. Nobody has a turn while it waits for its
//! client, and who lets us wait while places or memory are short loses its own. It knows no HTTP.

use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::poll_immediate;
use rustls::server::Acceptor;
use sluice_core::net::socket;
use sluice_core::runtime::memory::{Level, Memory};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::tls::TlsSource;

/// Steps that are computed before everybody else has had a turn: some milliseconds together.
const TURNS: usize = 128;

/// For a client's next word when places are short: several times around the earth.
const GRACE: Duration = Duration::from_secs(1);

/// Why a connection did not get as far as HTTP.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandshakeError {
    #[error("too many concurrent handshakes")]
    Shed,
    #[error(transparent)]
    Broken(#[from] io::Error),
}

/// Those of one listener.
pub(super) struct Handshakes {
    permits: Semaphore,
    turns: Semaphore,
    memory: Arc<Memory>,
}

impl Handshakes {
    pub(super) fn new(permits: usize, memory: Arc<Memory>) -> Self {
        Handshakes {
            permits: Semaphore::new(permits),
            turns: Semaphore::new(TURNS),
            memory,
        }
    }

    /// One handshake, over by `deadline`.
    pub(super) async fn accept(
        &self,
        tcp: TcpStream,
        tls: &TlsSource,
        deadline: Instant,
    ) -> Result<TlsStream<TcpStream>, HandshakeError> {
        let permit = timeout_at(deadline, self.permits.acquire()).await;
        let _permit = permit.map_err(|_| HandshakeError::Shed)?;
        let local = tcp.local_addr()?.ip();
        // Each part is boxed, so that it takes memory only while it lasts.
        let acceptor = Box::pin(LazyConfigAcceptor::new(Acceptor::default(), tcp));
        let hello = Box::new(self.wait_for(acceptor, deadline).await?);
        self.turn(deadline).await;
        if Instant::now() >= deadline {
            return Err(HandshakeError::Shed);
        }
        let mut accepting = Box::pin(hello.into_stream(tls.current_at(local)));
        let done = self.wait_for(&mut accepting, deadline).await;
        // Still there when it is given up; its client may take the handshake for done.
        if let Some(tcp) = accepting.get_ref() {
            socket::reset_on_close(tcp);
        }
        done
    }

    /// Drives a part to its end; each time that the client has said more, in a turn.
    async fn wait_for<T>(
        &self,
        mut part: impl Future<Output = io::Result<T>> + Unpin,
        deadline: Instant,
    ) -> Result<T, HandshakeError> {
        let began = Instant::now();
        loop {
            if let Some(done) = poll_immediate(&mut part).await {
                return Ok(done?);
            }
            let now = Instant::now();
            if now >= deadline {
                return Err(HandshakeError::Broken(io::ErrorKind::TimedOut.into()));
            }
            if now >= began + GRACE && self.is_under_pressure() {
                return Err(HandshakeError::Shed);
            }
            // By the socket or by the clock: which, is found above.
            let _ = timeout_at(deadline.min(now + GRACE), woken()).await;
            self.turn(deadline).await;
        }
    }

    fn is_under_pressure(&self) -> bool {
        self.permits.available_permits() == 0 || self.memory.level() >= Level::Tight
    }

    /// Ends when something may be computed, or the time is over.
    async fn turn(&self, deadline: Instant) {
        let _turn = timeout_at(deadline, self.turns.acquire()).await;
        tokio::task::yield_now().await;
    }
}

/// Ends when the task is woken, by whatever.
async fn woken() {
    let mut next = Poll::Pending;
    std::future::poll_fn(|_| std::mem::replace(&mut next, Poll::Ready(()))).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silent_clients_are_shed_only_when_memory_is_short() {
        for (level, expected) in [(Level::Calm, GRACE * 10), (Level::Tight, GRACE)] {
            let memory = Memory::of(1 << 30);
            memory.note(0, level);
            let (handshakes, began) = (Handshakes::new(1, memory), Instant::now());
            let waited = handshakes
                .wait_for::<()>(std::future::pending(), began + GRACE * 10)
                .await;
            assert_eq!(
                matches!(waited, Err(HandshakeError::Shed)),
                level == Level::Tight
            );
            assert_eq!(began.elapsed(), expected);
        }
    }
}
