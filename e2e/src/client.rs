//! An HTTP client with explicit connections. It never retries, and replaces a connection only if
//! asked to, so a test sees every failure.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::pki::Leaf;

/// The stream window of [`Client::http2_narrow`], in bytes.
const NARROW_WINDOW: u32 = 1024;

/// Any client error. Tests only print it.
pub type ClientError = Box<dyn std::error::Error + Send + Sync>;

/// A server's address, and the credentials to use with it.
#[derive(Clone)]
pub struct Client {
    address: String,
    server_name: String,
    tls: Arc<rustls::ClientConfig>,
    /// The bearer token for every request, if any.
    pub token: Option<String>,
    /// Bytes sent before the TLS handshake, such as a PROXY protocol header.
    preface: Vec<u8>,
}

/// A response with its complete body.
#[derive(Debug)]
pub struct FullResponse {
    /// The status code.
    pub status: StatusCode,
    /// The headers.
    pub headers: http::HeaderMap,
    /// The body.
    pub body: Bytes,
}

impl FullResponse {
    /// The body as JSON, or `null` if it does not parse.
    #[must_use]
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or(serde_json::Value::Null)
    }
}

impl Client {
    /// A client of `127.0.0.1:port` that trusts `ca` and presents `leaf`, if any.
    ///
    /// # Panics
    /// When the files cannot be read.
    #[must_use]
    pub fn new(port: u16, ca: &Path, leaf: Option<&Leaf>) -> Self {
        let mut roots = rustls::RootCertStore::empty();
        for cert in CertificateDer::pem_file_iter(ca).expect("a CA file") {
            roots
                .add(cert.expect("a PEM certificate"))
                .expect("a usable root");
        }
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .with_root_certificates(roots);
        let tls = match leaf {
            None => builder.with_no_client_auth(),
            Some(leaf) => {
                let chain = CertificateDer::pem_file_iter(&leaf.cert)
                    .expect("a certificate file")
                    .map(|c| c.expect("a PEM certificate"))
                    .collect();
                let key = PrivateKeyDer::from_pem_file(&leaf.key).expect("a key file");
                // The key is not checked against the certificate, so that tests can present a
                // mismatched pair.
                let key = any_supported_type(&key).expect("a usable key");
                let resolver = SingleCertAndKey::from(CertifiedKey::new(chain, key));
                builder.with_client_cert_resolver(Arc::new(resolver))
            }
        };
        Client {
            address: format!("127.0.0.1:{port}"),
            server_name: "localhost".to_owned(),
            tls: Arc::new(tls),
            token: None,
            preface: Vec::new(),
        }
    }

    /// Sends these bytes on each connection before the TLS handshake.
    #[must_use]
    pub fn with_preface(mut self, bytes: &[u8]) -> Self {
        self.preface = bytes.to_owned();
        self
    }

    /// Sets the bearer token.
    #[must_use]
    pub fn with_token(mut self, token: &str) -> Self {
        self.token = Some(token.to_owned());
        self
    }

    /// Connects to another address.
    #[must_use]
    pub fn with_address(mut self, address: &str) -> Self {
        address.clone_into(&mut self.address);
        self
    }

    /// Sets the server name for SNI, certificate verification and the request's authority.
    #[must_use]
    pub fn with_server_name(mut self, name: &str) -> Self {
        name.clone_into(&mut self.server_name);
        self
    }

    /// Opens a TLS connection that offers one protocol (`h2` or `http/1.1`).
    ///
    /// # Errors
    /// When the connection or the handshake fails.
    pub async fn connect_tls(
        &self,
        protocol: &str,
    ) -> Result<tokio_rustls::client::TlsStream<TcpStream>, ClientError> {
        let mut config = (*self.tls).clone();
        config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
        let mut stream = TcpStream::connect(&self.address).await?;
        stream.set_nodelay(true)?;
        stream.write_all(&self.preface).await?;
        let name = ServerName::try_from(self.server_name.clone())?;
        Ok(TlsConnector::from(Arc::new(config))
            .connect(name, stream)
            .await?)
    }

    /// Opens an HTTP/2 connection.
    ///
    /// # Errors
    /// When the connection or the handshake fails.
    pub async fn http2(&self) -> Result<Http2, ClientError> {
        let stream = self.connect_tls("h2").await?;
        Box::pin(self.http2_over(stream)).await
    }

    /// Starts HTTP/2 on a connection from [`Client::connect_tls`].
    ///
    /// # Errors
    /// When the handshake fails.
    pub async fn http2_over(
        &self,
        stream: tokio_rustls::client::TlsStream<TcpStream>,
    ) -> Result<Http2, ClientError> {
        let (sender, driver) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        tokio::spawn(driver);
        Ok(Http2::new(sender, self))
    }

    /// Like [`Client::http2`], but a request replaces a connection that has long been idle, as a
    /// client's pool does. On a slow machine, an apiserver would otherwise close it during a test.
    ///
    /// # Errors
    /// When the connection or the handshake fails.
    pub async fn http2_pooled(&self) -> Result<Http2, ClientError> {
        let mut connection = self.http2().await?;
        connection.is_pooled = true;
        Ok(connection)
    }

    /// Like [`Client::http2`], with a tiny stream window, so that an unread response soon blocks
    /// the server.
    ///
    /// # Errors
    /// When the connection or the handshake fails.
    pub async fn http2_narrow(&self) -> Result<Http2, ClientError> {
        let stream = TokioIo::new(self.connect_tls("h2").await?);
        let (sender, driver) = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(NARROW_WINDOW)
            .handshake(stream)
            .await?;
        tokio::spawn(driver);
        Ok(Http2::new(sender, self))
    }

    /// Opens an HTTP/1.1 connection whose requests may upgrade it.
    ///
    /// # Errors
    /// When the connection or the handshake fails.
    pub async fn http1(&self) -> Result<http1::SendRequest<Full<Bytes>>, ClientError> {
        let stream = self.connect_tls("http/1.1").await?;
        let (sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(driver.with_upgrades());
        Ok(sender)
    }

    /// `HOST:PORT` of this server.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Starts building a request to this server, with the bearer token.
    #[must_use]
    pub fn request(&self, method: &str, path: &str) -> http::request::Builder {
        let mut builder = Request::builder()
            .method(method)
            .uri(format!("https://{}{path}", self.server_name));
        if let Some(token) = &self.token {
            builder = builder.header("authorization", format!("Bearer {token}"));
        }
        builder
    }

    /// Sends one request on a new connection.
    ///
    /// # Errors
    /// When the request fails without a complete response.
    pub async fn once(
        &self,
        method: &str,
        path: &str,
        body: impl Into<Bytes>,
    ) -> Result<FullResponse, ClientError> {
        self.http2().await?.send(method, path, body).await
    }
}

/// One HTTP/2 connection; clones share it.
#[derive(Clone)]
pub struct Http2 {
    connection: Arc<Mutex<Connection>>,
    client: Client,
    is_pooled: bool,
}

#[derive(Clone)]
struct Connection {
    sender: http2::SendRequest<Full<Bytes>>,
    last_used: Instant,
}

impl Http2 {
    /// An apiserver closes a connection that is idle for 90 s.
    const POOLED_FOR: Duration = Duration::from_secs(60);

    fn new(sender: http2::SendRequest<Full<Bytes>>, client: &Client) -> Self {
        let last_used = Instant::now();
        Http2 {
            connection: Arc::new(Mutex::new(Connection { sender, last_used })),
            client: client.clone(),
            is_pooled: false,
        }
    }

    /// Sends a request and reads the whole response. The body is sent as JSON, or as a merge patch
    /// for PATCH.
    ///
    /// # Errors
    /// When the request fails without a complete response.
    pub async fn send(
        &self,
        method: &str,
        path: &str,
        body: impl Into<Bytes>,
    ) -> Result<FullResponse, ClientError> {
        let content_type = if method == "PATCH" {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let request = self
            .client
            .request(method, path)
            .header("content-type", content_type);
        self.exchange(request.body(Full::new(body.into()))?).await
    }

    /// Sends a prepared request and reads the whole response.
    ///
    /// # Errors
    /// When the request fails without a complete response.
    pub async fn exchange(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<FullResponse, ClientError> {
        let (parts, body) = self.open(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        Ok(FullResponse {
            status: parts.status,
            headers: parts.headers,
            body,
        })
    }

    /// Sends a prepared request and returns the response with its body unread.
    ///
    /// # Errors
    /// When no response headers arrive.
    pub async fn open(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, ClientError> {
        let mut connection = self.connection.lock().clone();
        if self.is_pooled && connection.last_used.elapsed() > Self::POOLED_FOR {
            let renewed = Box::pin(self.client.http2()).await?;
            connection = renewed.connection.lock().clone();
        }
        connection.last_used = Instant::now();
        *self.connection.lock() = connection.clone();
        Ok(connection.sender.send_request(request).await?)
    }
}
