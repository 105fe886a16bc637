//! Accepts the connections of clients: TCP, TLS, HTTP/1.1 and HTTP/2, and hands each request to
//! one boxed handler.
//!
//! Each request carries its [`Connection`](sluice_core::context::Connection) as an `Arc` in its
//! extensions. A client certificate is asked for and not required; who it stands for is judged
//! later, per cluster, by `authn`. Bounds: connections, handshakes at once, header size, streams
//! of a connection, time to the first request. HTTP/1.1 is held to
//! the letter. The listener knows no routes,
//! no users, and no configuration.

mod connection;
mod deferred_verifier;
mod handshake;
mod http1;
mod http2;
mod linger;
mod options;
mod proxy_protocol;
mod request_body;
mod tls;

use std::convert::Infallible;
use std::net::{SocketAddr, TcpStream};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use http::{Request, Response};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tower::util::BoxCloneSyncService;

pub use options::ListenerOptions;
pub use tls::{ClientCertificates, ServerIdentity, TlsError, TlsSource, TlsSpec};

use connection::Serving;
use sluice_core::body::Body;
use sluice_core::runtime::drain::Drain;
use sluice_core::runtime::lanes;
use sluice_core::runtime::memory::{Level, Memory};

/// What answers requests; cloned for each.
pub type Handler = BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>;

/// How long the listener rests when the process is out of file descriptors: long enough not to
/// spin, short enough to be back within the second in which some are freed.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// From one new connection to the next when the memory is spent. They come in still, for a client
/// that renews a lease may have lost its connection; twenty a second take a quarter of a MiB.
const LOW_MEMORY_ACCEPT_DELAY: Duration = Duration::from_millis(50);

/// How long connections are still taken once the end was asked for: those that wait in the kernel's
/// queue would be reset with the socket.
const ACCEPT_GRACE: Duration = Duration::from_millis(100);

/// The address cannot be listened on.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {source}; free the address or choose another one")]
pub struct BindError {
    /// The address asked for.
    pub address: SocketAddr,
    /// What the system says.
    pub source: std::io::Error,
}

/// What a listener has met since it began; all only grow.
#[derive(Debug, Default)]
pub struct ListenerCounters {
    /// Connections accepted.
    pub accepted: AtomicU64,
    /// Connections that left before they had shown TLS.
    pub handshake_failures: AtomicU64,
    /// Connections given up for want of places for handshakes.
    pub handshakes_shed: AtomicU64,
    /// Connections of named balancers that had no PROXY header to be understood.
    pub headers_refused: AtomicU64,
    /// HTTP/2 connections closed for a flood, such as rapid resets.
    pub closed_for_hurry: AtomicU64,
    /// Always zero: idle HTTP/1.1 connections are not parked.
    pub parked: AtomicU64,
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
    /// Binds `address`; port 0 takes a free one, see [`Listener::address`].
    ///
    /// # Errors
    /// [`BindError`] when the address is taken or not ours.
    pub async fn bind(address: SocketAddr) -> Result<Self, BindError> {
        Listener::bind_with(address, ListenerOptions::default()).await
    }

    /// As [`Listener::bind`], with bounds of one's own.
    ///
    /// # Errors
    /// [`BindError`] when the address is taken or not ours.
    pub async fn bind_with(
        address: SocketAddr,
        options: ListenerOptions,
    ) -> Result<Self, BindError> {
        let bind_error = |source| BindError { address, source };
        let socket = TcpListener::bind(address).await.map_err(bind_error)?;
        let address = socket.local_addr().map_err(bind_error)?;
        Ok(Listener::of(socket, address, options))
    }

    /// Serves on a socket that listens already and does not block.
    ///
    /// # Errors
    /// When the system does not know it.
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

    /// The same, slower with new connections once this memory is spent.
    #[must_use]
    pub fn paced_by(mut self, memory: Arc<Memory>) -> Self {
        self.options.memory = memory;
        self
    }

    /// Where it listens, with the port it got.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// What it has met so far; stays readable while it serves.
    #[must_use]
    pub fn counters(&self) -> Arc<ListenerCounters> {
        Arc::clone(&self.counters)
    }

    /// Accepts until `drain` starts, and what had connected by then; connections live on as tasks of the drain's tracker.
    pub async fn serve(self, tls: Arc<TlsSource>, handler: Handler, drain: Drain) {
        let permits = Arc::new(Semaphore::new(self.options.connections_max));
        let memory = Arc::clone(&self.options.memory);
        let serving = Arc::new(Serving::new(
            self.options,
            tls,
            handler,
            drain.clone(),
            self.counters,
        ));
        let mut grace = pin!(async {
            drain.started().await;
            if !drain.is_handed_over() {
                tokio::time::sleep(ACCEPT_GRACE).await;
            }
        });
        loop {
            let accepted = tokio::select! {
                biased; // the wish to stop comes before new work
                () = drain.cut() => return,
                () = &mut grace => return,
                accepted = accept(&self.socket, &permits) => accepted,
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
            lanes::spawn(move || async move {
                let _held = (permit, tracked);
                // Boxed: what a beginning takes is given back before the connection rests.
                let begun = Box::pin(serving.begin(tcp, peer, connection_drain));
                if let Some(serve_future) = begun.await {
                    serve_future.await;
                }
            });
        }
    }
}

type Permit = tokio::sync::OwnedSemaphorePermit;

/// The next connection, once there is a place for it. `None` when the system has none to give.
async fn accept(
    socket: &TcpListener,
    permits: &Arc<Semaphore>,
) -> Option<(TcpStream, SocketAddr, Permit)> {
    let permit = Arc::clone(permits).acquire_owned().await.ok()?;
    // Out of this runtime: it is served by its lane's.
    let accepted = socket.accept().await;
    match accepted.and_then(|(stream, peer)| Ok((stream.into_std()?, peer))) {
        Ok((stream, peer)) => Some((stream, peer, permit)),
        Err(error) => {
            tracing::warn!(%error, "cannot accept a connection");
            None
        }
    }
}
