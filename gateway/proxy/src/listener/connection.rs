//! Serves one accepted connection: socket options, TLS, then HTTP until it closes or is drained.
//!
//! The protocols are in [`http2`](super::http2) and [`http1`](super::http1).

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sluice_core::context::Connection;
use sluice_core::net::certificate::parse_shallow;
use sluice_core::net::socket;
use sluice_core::runtime::{ConnectionDrain, Drain, clock};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use super::handshake::{HandshakeError, Handshakes};
use super::proxy_protocol;
use super::slots::Slots;
use super::{Handler, ListenerCounters, ListenerOptions, TlsSource};
use crate::batch::Batched;

/// How long sent bytes may stay unacknowledged. Linux also applies it to a client that pauses its
/// reading, so it is as long as kube-apiserver allows for a request. HTTP/2 raises it.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(60);

/// Serves HTTP on an established connection.
type ServeFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// What all connections of a listener share.
pub(super) struct Serving {
    pub(super) options: ListenerOptions,
    pub(super) tls: Arc<TlsSource>,
    pub(super) handler: Handler,
    pub(super) drain: Drain,
    pub(super) counters: Arc<ListenerCounters>,
    pub(super) slots: Slots,
    pub(super) handshakes: Handshakes,
}

impl Serving {
    /// Sets up the connection, and returns the future that serves it; `None` if the setup failed.
    pub(super) async fn begin(
        self: Arc<Self>,
        tcp: std::net::TcpStream,
        peer: SocketAddr,
        connection_drain: ConnectionDrain,
    ) -> Option<ServeFuture> {
        let taken = TcpStream::from_std(tcp);
        let mut tcp = taken
            .inspect_err(|error| tracing::warn!(%error, "cannot serve a connection"))
            .ok()?;
        self.counters.accepted.fetch_add(1, Ordering::Relaxed);
        let accepted = clock::now();
        let deadline = tokio::time::Instant::now() + self.options.handshake_timeout;
        let local = tcp.local_addr().ok()?; // fails if the peer is already gone
        socket::tune(&tcp, UNACKNOWLEDGED_MAX);
        let peer = self.source(&mut tcp, peer, deadline).await?;
        let stream = self.handshake(tcp, peer, deadline).await?;
        let (_, session) = stream.get_ref();
        let mut info = Connection::new(peer, local, accepted);
        info.server_name = session.server_name().map(str::to_ascii_lowercase);
        if let Some(chain) = session.peer_certificates() {
            info.client_chain = chain.iter().map(|c| c.clone().into_owned()).collect();
            let leaf = chain.first().and_then(|leaf| parse_shallow(leaf));
            info.certificate_end = leaf.map(|leaf| leaf.validity().not_after.timestamp());
        }
        info.drain = connection_drain;
        let forwarders = &self.options.forwarded_from;
        info.forwarders = forwarders
            .contains(peer.ip())
            .then(|| Arc::clone(forwarders));
        // ALPN decides, without protocol sniffing, so a silent client meets the first-request
        // timeout.
        let is_h2 = session.alpn_protocol() == Some(b"h2");
        let info = Arc::new(info);
        Some(if is_h2 {
            Box::pin(self.http2(Batched::new(stream), info))
        } else {
            Box::pin(self.http1(Box::new(stream), info))
        })
    }

    /// The client's address: the peer's, or the one in a trusted load balancer's PROXY header.
    async fn source(
        &self,
        tcp: &mut TcpStream,
        peer: SocketAddr,
        deadline: tokio::time::Instant,
    ) -> Option<SocketAddr> {
        if !self.options.proxied_from.contains(peer.ip()) {
            return Some(peer);
        }
        let reason = match tokio::time::timeout_at(deadline, proxy_protocol::source(tcp)).await {
            Ok(Ok(source)) => return Some(source.unwrap_or(peer)),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out waiting for the PROXY header".to_owned(),
        };
        let refused = &self.counters.headers_refused;
        let count = refused.fetch_add(1, Ordering::Relaxed) + 1;
        // Usually a misconfigured load balancer, which would fill the log.
        if count.is_power_of_two() {
            tracing::warn!(%peer, count, "rejected a connection from a load balancer: {reason}");
        }
        None
    }

    async fn handshake(
        &self,
        tcp: TcpStream,
        peer: SocketAddr,
        deadline: tokio::time::Instant,
    ) -> Option<TlsStream<TcpStream>> {
        let done = self.handshakes.accept(tcp, &self.tls, deadline).await;
        done.inspect_err(|reason| {
            let counter = match reason {
                HandshakeError::Shed => &self.counters.handshakes_shed,
                HandshakeError::PlainHttp | HandshakeError::Broken(_) => {
                    &self.counters.handshake_failures
                }
            };
            counter.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(%peer, %reason, "handshake failed");
        })
        .ok()
    }
}
