//! Serves one client connection.
//!
//! ```text
//! first bytes -> HTTP/1.1 -> router: probes and metrics
//!             -> HTTP/2   -> fast path -> store, from the connection's own task
//!                         -> any other -> router: tonic's services, probes and metrics
//! ```
//!
//! tonic costs more CPU than the store, so kube-apiserver's four most common calls take a *fast
//! path* without it. The connection's task decodes them, calls the store, and sends all ready
//! responses in one write ([`mod@buffered`]). Anything unusual, such as a compressed or malformed
//! message, goes to tonic unchanged ([`bridge`]), so that it alone reports such errors.
//!
//! Memory is limited by the HTTP/2 settings ([`http2`]), the budget for incomplete bodies
//! ([`reading`]), and the capacity of the store's inbox.

mod authority;
mod bridge;
mod buffered;
mod http2;
mod keepalive;
mod muting_waker;
mod reading;
mod reply;
mod sniff;
mod unary;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::{InspectReader, InspectWriter};

use super::options::EtcdOptions;
use super::session::ClientSession;
use super::shared::Shared;

/// The timeout for the TLS handshake, for protocol detection, and for HTTP/1.1 request headers.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a connection closed abnormally.
#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error("the client sent no data to detect its protocol")]
    Silent,
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Http1(#[from] hyper::Error),
    #[error(transparent)]
    Http2(#[from] h2::Error),
}

/// What is needed to serve a connection.
#[derive(Clone)]
pub(super) struct ConnectionContext {
    pub(super) shared: Arc<Shared>,
    pub(super) options: Arc<EtcdOptions>,
    pub(super) routes: axum::Router,
    /// The routes without gRPC. Only these are served over HTTP/1.1, because calls are authorized
    /// on the HTTP/2 path.
    pub(super) http: axum::Router,
    /// The client's permission and counters.
    pub(super) session: Arc<ClientSession>,
}

/// Serves a connection until it closes.
pub(super) async fn serve<S>(io: S, peer: SocketAddr, context: ConnectionContext)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let shared = Arc::clone(&context.shared);
    let io = InspectReader::new(io, move |bytes| shared.counters.received.add(bytes.len()));
    let shared = Arc::clone(&context.shared);
    let mut io = InspectWriter::new(io, move |bytes| shared.counters.sent.add(bytes.len()));
    let mut ahead = BytesMut::new();
    let detected = tokio::select! {
        biased;
        // A drain does not wait for a client that has sent nothing.
        () = context.shared.stopping.cancelled() => return,
        detected = tokio::time::timeout(HANDSHAKE_TIMEOUT, sniff::is_http2(&mut io, &mut ahead)) => detected,
    };
    let outcome = match detected {
        Ok(Ok(true)) => http2::serve(io, ahead, context).await,
        Ok(Ok(false)) => http1(sniff::rewind(ahead, io), context).await,
        Ok(Err(error)) => Err(error.into()),
        Err(_elapsed) => Err(ConnectionError::Silent),
    };
    if let Err(error) = outcome {
        tracing::debug!(%peer, error = error.to_string(), "an etcd client's connection failed");
    }
}

async fn http1<S>(io: S, context: ConnectionContext) -> Result<(), ConnectionError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let ConnectionContext { shared, http, .. } = context;
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HANDSHAKE_TIMEOUT);
    let service = TowerToHyperService::new(http);
    let mut served = pin!(builder.serve_connection(TokioIo::new(io), service));
    let outcome = tokio::select! {
        biased;
        // Start the drain before reading more requests.
        () = shared.stopping.cancelled() => {
            served.as_mut().graceful_shutdown();
            served.await
        }
        outcome = served.as_mut() => outcome,
    };
    Ok(outcome?)
}
