//! The admin listener: TLS, HTTP/1.1 and HTTP/2, few connections.
//!
//! The TLS configuration given must verify client certificates against the admin API's own
//! authority, and let connections without one in, for health checks. Each connection's [`Peer`]
//! is put into its requests' extensions.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use super::access::Peer;
use super::handles::Source;
use super::slots::{ConnectionSlot, ConnectionSlots};

/// Connections at once: operators, dashboards, scrapers and probes.
const CONNECTIONS_MAX: usize = 256;

/// The time allowed for the handshake, and for each request's headers.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(10);

/// How long open requests get to finish once `drain` is cancelled. None takes longer.
const DRAIN_MAX: Duration = Duration::from_secs(5);

/// The pause after a failed accept, which mostly means that file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves until `drain` is cancelled and open requests have finished. `tls` is called for each
/// connection, so that reloaded certificates apply to the next one.
pub async fn serve(
    listener: TcpListener,
    tls: Source<Arc<ServerConfig>>,
    router: Router,
    drain: CancellationToken,
) {
    let mut slots = ConnectionSlots::new(CONNECTIONS_MAX);
    let graceful = GracefulShutdown::new();
    loop {
        let accepted = tokio::select! {
            biased;
            () = drain.cancelled() => break, // first, or a busy listener would never end
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, address)) => {
                let Some(slot) = drain.run_until_cancelled(slots.take()).await else {
                    break;
                };
                let acceptor = TlsAcceptor::from(tls());
                let router = router.clone();
                let watcher = graceful.watcher();
                let serving = serve_connection(stream, address, router, slot, acceptor, watcher);
                tokio::spawn(serving);
            }
            Err(fault) => {
                tracing::warn!(error = %fault, "admin listener cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    let _ = tokio::time::timeout(DRAIN_MAX, graceful.shutdown()).await;
}

async fn serve_connection(
    stream: TcpStream,
    address: std::net::SocketAddr,
    router: Router,
    mut slot: ConnectionSlot,
    acceptor: TlsAcceptor,
    watcher: Watcher,
) {
    // A streamed response takes several writes, and Nagle's algorithm would hold each back until the
    // client's delayed acknowledgment of the one before.
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(peer = %address, %error, "socket option not set");
    }
    let handshake = tokio::time::timeout(HEADERS_TIMEOUT, acceptor.accept(stream));
    let Some(Ok(Ok(stream))) = slot.while_held(handshake).await else {
        tracing::debug!(peer = %address, "admin handshake failed");
        return;
    };
    let (_, session) = stream.get_ref();
    let chain = session.peer_certificates().unwrap_or_default();
    if !chain.is_empty() {
        slot.keep();
    }
    let peer = Peer::of_verified_chain(address, chain);
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(peer.clone());
        router.clone().oneshot(request)
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADERS_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(32);
    let serving = builder.serve_connection(TokioIo::new(stream), service);
    if let Some(Err(fault)) = slot.while_held(watcher.watch(serving)).await {
        tracing::debug!(peer = %address, error = fault, "admin connection failed");
    }
}
