//! Limits TLS handshakes, so that a flood starves neither open connections nor legitimate new ones.
//!
//! ```text
//! first bytes -> permit: ClientHello -> turn: our response -> client's Finished -> turn: verification
//! ```
//! Permits bound the memory of unanswered hellos, and turns bound the share of CPU. A client that
//! stalls within its hello is dropped when permits are short. One that is slow before or after it
//! costs no more than an idle connection, and would only dial again, so it is dropped only when
//! memory is short.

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

use super::plain_http;
use super::tls::TlsSource;

/// Handshake steps that run before other tasks get the CPU; a few milliseconds in total. A heartbeat
/// waits that long at each of its own steps.
const TURNS: usize = 32;

/// How long a client may be silent under pressure: several round trips on any network.
const GRACE: Duration = Duration::from_secs(1);

/// Why a handshake did not complete.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandshakeError {
    #[error("too many concurrent handshakes")]
    Shed,
    #[error("the client sent plain HTTP")]
    PlainHttp,
    #[error(transparent)]
    Broken(#[from] io::Error),
}

/// The handshake limits of one listener.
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

    /// Performs one handshake before `deadline`.
    pub(super) async fn accept(
        &self,
        tcp: TcpStream,
        tls: &TlsSource,
        deadline: Instant,
    ) -> Result<TlsStream<TcpStream>, HandshakeError> {
        let lacks_memory = || self.lacks_memory();
        let lacks_permits = || self.permits.available_permits() == 0 || lacks_memory();
        let mut prefix = [0; plain_http::PREFIX_BYTES];
        self.wait_for(Box::pin(tcp.peek(&mut prefix)), deadline, lacks_memory)
            .await?;
        if plain_http::is_request(&prefix) {
            Box::pin(plain_http::reject(tcp)).await?;
            return Err(HandshakeError::PlainHttp);
        }
        let permit = timeout_at(deadline, self.permits.acquire()).await;
        let permit = permit.map_err(|_| HandshakeError::Shed)?;
        let local = tcp.local_addr()?.ip();
        // Each step is boxed, so that its memory is freed when it ends.
        let acceptor = Box::pin(LazyConfigAcceptor::new(Acceptor::default(), tcp));
        let hello = Box::new(self.wait_for(acceptor, deadline, lacks_permits).await?);
        self.turn(deadline).await;
        if Instant::now() >= deadline {
            return Err(HandshakeError::Shed);
        }
        let mut accepting = Box::pin(hello.into_stream(tls.current_at(local)));
        drop(permit);
        let done = self.wait_for(&mut accepting, deadline, lacks_memory).await;
        // Reset an abandoned socket, since its client may consider the handshake complete.
        if let Some(tcp) = accepting.get_ref() {
            socket::reset_on_close(tcp);
        }
        done
    }

    /// Drives a step to completion, taking a turn each time the client has sent more.
    async fn wait_for<T>(
        &self,
        mut part: impl Future<Output = io::Result<T>> + Unpin,
        deadline: Instant,
        is_under_pressure: impl Fn() -> bool,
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
            if now >= began + GRACE && is_under_pressure() {
                return Err(HandshakeError::Shed);
            }
            // The next iteration finds out whether the socket or the timer woke the task.
            let _ = timeout_at(deadline.min(now + GRACE), woken()).await;
            self.turn(deadline).await;
        }
    }

    fn lacks_memory(&self) -> bool {
        self.memory.level() >= Level::Tight
    }

    /// Waits for a turn on the CPU, or until `deadline`.
    async fn turn(&self, deadline: Instant) {
        let _turn = timeout_at(deadline, self.turns.acquire()).await;
        tokio::task::yield_now().await;
    }
}

/// Completes when the task is next woken, for any reason.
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
            memory.record_sample(0, level);
            let handshakes = Handshakes::new(1, memory);
            let began = Instant::now();
            let waited = handshakes
                .wait_for::<()>(std::future::pending(), began + GRACE * 10, || {
                    handshakes.lacks_memory()
                })
                .await;
            assert_eq!(
                matches!(waited, Err(HandshakeError::Shed)),
                level == Level::Tight
            );
            assert_eq!(began.elapsed(), expected);
        }
    }
}
