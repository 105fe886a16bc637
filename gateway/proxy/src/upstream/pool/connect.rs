//! Opens connections to an endpoint: TCP, TLS, and then HTTP/2 up to the first SETTINGS, or
//! HTTP/1.1 for a tunnel. Each call is one attempt; callers decide about retries.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::Poll;
use std::time::Duration;

use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, Method, Request, Uri};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use sluice_core::body::Body;
use sluice_core::net::socket;
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::credentials::TlsConfigs;
use super::dial::Dialer;
use super::http2::{self, Http2, Http2Driver};
use super::io::Stream;
use super::resolve::Resolver;
use super::send::SendBody;
use super::window::Window;
use crate::upstream::cluster::Cluster;
use crate::upstream::spec::PingSpec;

/// rustls reads one record at a time; this buffer saves most of those system calls.
const READ_BUFFER_BYTES: usize = 64 * 1024;

/// As in client-go. A busy apiserver needs seconds for a handshake, though its kernel accepts at once.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why connecting failed. No part of a request was sent.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ConnectError {
    /// The connect timeout expired.
    #[error("no connection within {0:?}")]
    Timeout(Duration),
    /// Name resolution or the TCP connection failed.
    #[error("cannot connect: {0}")]
    Tcp(Arc<std::io::Error>),
    /// The TLS handshake failed, usually because of the certificate.
    #[error("tls handshake failed: {0}")]
    Tls(Arc<std::io::Error>),
    /// The HTTP handshake failed, or the TLS settings are unusable.
    #[error("{0}")]
    Http(String),
    /// Every connection is at its stream limit, and the pool cannot open enough further ones.
    #[error("all {0} connections to the endpoint are full")]
    Full(usize),
}

/// The network address of an endpoint.
#[derive(Debug)]
pub(crate) struct Address {
    pub(crate) authority: Authority,
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) is_tls: bool,
    /// The name to verify, if it differs from the host.
    pub(crate) tls_name: Option<String>,
    /// Has the current settings and token for a health check.
    pub(crate) cluster: OnceLock<Weak<Cluster>>,
    pub(crate) resolver: Resolver,
    pub(crate) dialer: Dialer,
    /// Whether a connection has shown that it is on the gateway's own host.
    pub(crate) is_local: AtomicBool,
    /// A pooled connection has missed a ping since the last check for stalls.
    pub(crate) has_stalled: AtomicBool,
}

impl Address {
    async fn connect(&self) -> Result<TcpStream, Arc<std::io::Error>> {
        let addresses = self.resolver.addresses().await?;
        let tcp = self.dialer.dial(addresses, TcpStream::connect).await?;
        if let (Ok(own), Ok(peer)) = (tcp.local_addr(), tcp.peer_addr()) {
            let is_local = own.ip() == peer.ip() || peer.ip().is_loopback();
            self.is_local.fetch_or(is_local, Ordering::Relaxed);
        }
        Ok(tcp)
    }

    /// An HTTP/2 request to this endpoint.
    pub(crate) fn request(
        &self,
        method: Method,
        path: PathAndQuery,
        headers: HeaderMap,
        body: SendBody,
    ) -> Request<SendBody> {
        let mut uri = http::uri::Parts::default();
        uri.scheme = Some(if self.is_tls {
            Scheme::HTTPS
        } else {
            Scheme::HTTP
        });
        uri.authority = Some(self.authority.clone());
        uri.path_and_query = Some(path);
        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = Uri::from_parts(uri).expect("scheme, authority and path are all set");
        *request.headers_mut() = headers;
        request
    }
}

/// How connections are opened, under one set of credentials.
#[derive(Clone)]
pub(crate) struct Connector {
    /// Connections opened by another generation are not used for new requests.
    pub(crate) generation: u64,
    tls: Option<TlsConfigs>,
    server_name: Option<ServerName<'static>>,
    /// For the TCP connection alone.
    dial_timeout: Duration,
    /// For the whole attempt.
    pub(crate) timeout: Duration,
    pub(in crate::upstream) ping: PingSpec,
}

static GENERATION: AtomicU64 = AtomicU64::new(1);

pub(crate) type Http1 = http1::SendRequest<Body>;
pub(crate) type Http1Driver = http1::Connection<TokioIo<Stream>, Body>;

impl Connector {
    pub(in crate::upstream) fn new(
        tls: Option<TlsConfigs>,
        server_name: Option<ServerName<'static>>,
        dial_timeout: Duration,
        ping: PingSpec,
    ) -> Self {
        Connector {
            generation: GENERATION.fetch_add(1, Ordering::Relaxed),
            tls,
            server_name,
            dial_timeout,
            timeout: dial_timeout.saturating_add(HANDSHAKE_TIMEOUT),
            ping,
        }
    }

    /// A copy whose HTTP/2 connections never resume a TLS session, which would skip the
    /// verification of the endpoint's certificate.
    pub(in crate::upstream) fn without_resumption(&self) -> Self {
        let mut copy = self.clone();
        if let Some(tls) = &mut copy.tls {
            Arc::make_mut(&mut tls.http2).resumption = rustls::client::Resumption::disabled();
        }
        copy
    }

    /// A connection whose stream limit is known.
    pub(crate) async fn http2(
        &self,
        to: &Address,
        window: Window,
    ) -> Result<(Http2, Http2Driver), ConnectError> {
        self.with_timeout(to, async {
            let stream = self.stream(to, true).await?;
            let (sender, mut driver) = http2::handshake(stream, self.ping, window)
                .await
                .map_err(|error| ConnectError::Http(error.to_string()))?;
            settled(&mut driver).await?;
            Ok((sender, driver))
        })
        .await
    }

    /// A connection for one request, which may become a tunnel.
    pub(crate) async fn http1(&self, to: &Address) -> Result<(Http1, Http1Driver), ConnectError> {
        self.with_timeout(to, async {
            let stream = self.stream(to, false).await?;
            http1::Builder::new()
                .handshake(TokioIo::new(stream))
                .await
                .map_err(|error| ConnectError::Http(error.to_string()))
        })
        .await
    }

    async fn with_timeout<T>(
        &self,
        to: &Address,
        opening: impl Future<Output = Result<T, ConnectError>>,
    ) -> Result<T, ConnectError> {
        to.resolver.first_lookup().await;
        match tokio::time::timeout(self.timeout, opening).await {
            Ok(opened) => opened,
            Err(_) => Err(ConnectError::Timeout(self.timeout)),
        }
    }

    async fn stream(&self, to: &Address, is_http2: bool) -> Result<Stream, ConnectError> {
        let tcp = tokio::time::timeout(self.dial_timeout, to.connect())
            .await
            .map_err(|_| ConnectError::Timeout(self.dial_timeout))?
            .map_err(ConnectError::Tcp)?;
        socket::tune(&tcp, self.ping.interval + self.ping.timeout);
        if !is_http2 {
            socket::allow_pauses(&tcp);
        }
        // Tunnels are many, and carry little.
        let tcp = BufReader::with_capacity(if is_http2 { READ_BUFFER_BYTES } else { 1024 }, tcp);
        if !to.is_tls {
            return Ok(Stream::Left(tcp));
        }
        let Some(tls) = &self.tls else {
            return Err(ConnectError::Http(
                "no CA certificate is configured to verify the endpoint".into(),
            ));
        };
        let name = match &self.server_name {
            Some(name) => name.clone(),
            None => ServerName::try_from(to.tls_name.clone().unwrap_or_else(|| to.host.clone()))
                .map_err(|error| ConnectError::Http(error.to_string()))?,
        };
        let config = if is_http2 { &tls.http2 } else { &tls.http1 };
        let stream = TlsConnector::from(Arc::clone(config))
            .connect(name, tcp)
            .await
            .map_err(|error| ConnectError::Tls(Arc::new(error)))?;
        let (_, session) = stream.get_ref();
        if is_http2 && session.alpn_protocol() != Some(b"h2") {
            let message = "the endpoint does not speak HTTP/2 (by ALPN)";
            return Err(ConnectError::Http(message.into()));
        }
        Ok(Stream::Right(Box::new(stream)))
    }
}

/// Waits for the endpoint's first SETTINGS, before which the stream limit is zero.
async fn settled(driver: &mut Http2Driver) -> Result<(), ConnectError> {
    std::future::poll_fn(|cx| {
        let is_closed = Pin::new(&mut *driver).poll(cx).is_ready();
        match driver.streams_max() {
            Some(0) if !is_closed => Poll::Pending,
            Some(1..) => Poll::Ready(Ok(())),
            _ => {
                let message = "the endpoint closed the connection during the HTTP/2 handshake";
                Poll::Ready(Err(ConnectError::Http(message.into())))
            }
        }
    })
    .await
}
