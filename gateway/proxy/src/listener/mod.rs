//! Accepts client connections (TCP, TLS, HTTP/1.1 and HTTP/2) and passes each request to one
//! handler.
//!
//! Each request has its [`Connection`](sluice_core::context::Connection) as an `Arc` in its
//! extensions. A client certificate is optional, and `authn` verifies it later, per cluster.
//! HTTP/1.1 framing is strict. [`ListenerOptions`] bounds connections, concurrent handshakes,
//! header size, streams and the time to the first request. The listener does not depend on routes,
//! users or configuration.

mod compressed;
mod connection;
mod deferred_verifier;
mod handshake;
mod http1;
mod http2;
mod linger;
mod options;
mod paced;
mod plain_http;
mod proxy_protocol;
mod read_ahead;
mod request_body;
mod slots;
mod tls;

use std::convert::Infallible;
use std::net::{SocketAddr, TcpStream};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use http::{Request, Response};
use tokio::net::TcpListener;
use tower::util::BoxCloneSyncService;

pub use compressed::compress_watch;
// Public for e2e/fuzz.
pub use http1::{guard::POISON, strict::Strict};
pub use options::ListenerOptions;
// Public for e2e/fuzz.
pub use proxy_protocol::{Peek, source as proxied_source};
pub use read_ahead::read_ahead;
pub use tls::{ClientCertificates, ServerIdentity, TlsError, TlsSource, TlsSpec};

use connection::Serving;
use handshake::Handshakes;
use slots::Slots;
use sluice_core::body::Body;
use sluice_core::runtime::memory::{Level, Memory};
use sluice_core::runtime::{Drain, workers};

/// The service that handles requests; cloned for each one.
pub type Handler = BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>;

/// The pause when the process is out of file descriptors: long enough not to spin, and short enough
/// to resume well within a second.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The delay between new connections when memory is exhausted. They are still accepted, because a
/// client may have to reconnect to renew a lease. Twenty a second take a quarter of a MiB.
const LOW_MEMORY_ACCEPT_DELAY: Duration = Duration::from_millis(50);

/// How long accepting continues after a drain starts. Closing the socket would reset the
/// connections in the kernel's backlog.
const ACCEPT_GRACE: Duration = Duration::from_millis(100);

/// The address cannot be listened on.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {source}; free the address or choose another one")]
pub struct BindError {
    /// The requested address.
    pub address: SocketAddr,
    /// The operating system's error.
    pub source: std::io::Error,
}

/// The counters of a listener.
#[derive(Debug, Default)]
pub struct ListenerCounters {
    /// Connections accepted.
    pub accepted: AtomicU64,
    /// Connections that closed or timed out during the TLS handshake.
    pub handshake_failures: AtomicU64,
    /// Connections dropped because of too many concurrent handshakes.
    pub handshakes_shed: AtomicU64,
    /// Connections from trusted load balancers without a valid PROXY header.
    pub headers_refused: AtomicU64,
    /// HTTP/2 connections closed for a flood, such as rapid resets.
    pub closed_for_flood: AtomicU64,
}

/// A bound address, not yet serving.
#[derive(Debug)]
pub struct Listener {
    socket: TcpListener,
    address: SocketAddr,
    options: ListenerOptions,
    counters: Arc<ListenerCounters>,
}

impl Listener {
    /// Binds `address`. Port 0 takes a free port; see [`Listener::address`].
    ///
    /// # Errors
    /// [`BindError`] if the address is in use or not local.
    pub async fn bind(address: SocketAddr) -> Result<Self, BindError> {
        Listener::bind_with(address, ListenerOptions::default()).await
    }

    /// As [`Listener::bind`], with other limits than the defaults.
    ///
    /// # Errors
    /// [`BindError`] if the address is in use or not local.
    pub async fn bind_with(
        address: SocketAddr,
        options: ListenerOptions,
    ) -> Result<Self, BindError> {
        let bind_error = |source| BindError { address, source };
        let socket = TcpListener::bind(address).await.map_err(bind_error)?;
        let address = socket.local_addr().map_err(bind_error)?;
        Ok(Listener::of(socket, address, options))
    }

    /// Uses a non-blocking socket that is already listening.
    ///
    /// # Errors
    /// The socket is invalid.
    pub fn over(socket: std::net::TcpListener, options: ListenerOptions) -> std::io::Result<Self> {
        let address = socket.local_addr()?;
        Ok(Listener::of(
            TcpListener::from_std(socket)?,
            address,
            options,
        ))
    }

    fn of(socket: TcpListener, address: SocketAddr, options: ListenerOptions) -> Self {
        Listener {
            socket,
            address,
            options,
            counters: Arc::default(),
        }
    }

    /// Accepts connections more slowly while `memory` is exhausted.
    #[must_use]
    pub fn paced_by(mut self, memory: Arc<Memory>) -> Self {
        self.options.memory = memory;
        self
    }

    /// The bound address, with its actual port.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The counters, which stay readable while the listener serves.
    #[must_use]
    pub fn counters(&self) -> Arc<ListenerCounters> {
        Arc::clone(&self.counters)
    }

    /// Accepts connections until shortly after `drain` starts. They continue as tasks of the
    /// drain's tracker.
    pub async fn serve(self, tls: Arc<TlsSource>, handler: Handler, drain: Drain) {
        let memory = Arc::clone(&self.options.memory);
        let serving = Arc::new(Serving {
            handshakes: Handshakes::new(self.options.handshakes_max, Arc::clone(&memory)),
            slots: Slots::new(self.options.connections_max),
            options: self.options,
            tls,
            handler,
            drain: drain.clone(),
            counters: self.counters,
        });
        let mut grace = pin!(async {
            drain.started().await;
            if !drain.is_handed_over() {
                tokio::time::sleep(ACCEPT_GRACE).await;
            }
        });
        loop {
            let accepted = tokio::select! {
                biased; // stopping comes first
                () = drain.cut() => return,
                () = &mut grace => return,
                accepted = accept(&self.socket, &serving.slots) => accepted,
            };
            let Some((tcp, peer, permit)) = accepted else {
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            if memory.level() == Level::Spent {
                tokio::time::sleep(LOW_MEMORY_ACCEPT_DELAY).await;
            }
            let serving = Arc::clone(&serving);
            let connection_drain = drain.connection();
            let tracked = connection_drain.tracker.token();
            workers::spawn(move || async move {
                let _held = (permit, tracked);
                // Boxed, so that an idle connection does not keep the memory of its setup.
                let begun = Box::pin(serving.begin(tcp, peer, connection_drain));
                if let Some(serve_future) = begun.await {
                    serve_future.await;
                }
            });
        }
    }
}

type Permit = tokio::sync::OwnedSemaphorePermit;

/// Waits for a permit, then for a connection. `None` if accepting fails.
async fn accept(socket: &TcpListener, slots: &Slots) -> Option<(TcpStream, SocketAddr, Permit)> {
    let permit = slots.take().await?;
    // Detached from this runtime, because the connection's worker serves it.
    let accepted = socket.accept().await;
    match accepted.and_then(|(stream, peer)| Ok((stream.into_std()?, peer))) {
        Ok((stream, peer)) => Some((stream, peer, permit)),
        Err(error) => {
            tracing::warn!(%error, "cannot accept a connection");
            None
        }
    }
}
