//! The listener alone: TLS, limits, and the connection details that it passes to its handler.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use rustls_pki_types::ServerName;
use sluice_core::body::{Body, BodyError, NoWriteTimeout};
use sluice_core::context::Connection;
use sluice_core::net::Networks;
use sluice_core::net::certificate::parse_shallow;
use sluice_core::runtime::Drain;
use sluice_proxy::listener::{
    ClientCertificates, Handler, Listener, ListenerCounters, ListenerOptions, TlsError, TlsSource,
    TlsSpec,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tower::util::BoxCloneSyncService;

use crate::rig::{Authority, until};

pub(crate) struct Served {
    address: std::net::SocketAddr,
    tls: Arc<TlsSource>,
    pub(crate) counters: Arc<ListenerCounters>,
    authority: Authority,
    pub(crate) drain: Drain,
}

/// The size of a response that exceeds all socket buffers.
pub(crate) const BIG: usize = 32 << 20;

/// Responds with the details of the connection.
fn describe_connection() -> Handler {
    BoxCloneSyncService::new(tower::service_fn(|request: Request<Body>| async move {
        if request.uri().path() == "/slow" {
            std::future::pending::<()>().await;
        }
        if request.uri().path() == "/big" {
            return Ok(Response::new(Body::from(vec![b'x'; BIG])));
        }
        if let Some(bytes) = request.uri().path().strip_prefix("/bytes/") {
            return Ok(Response::new(Body::from(vec![
                b'x';
                bytes.parse().unwrap()
            ])));
        }
        if request.uri().path() == "/endless" {
            let mut response = Response::new(Body::boxed(StreamBody::new(
                stream::iter([Ok::<_, BodyError>(Frame::data("x".into()))])
                    .chain(stream::pending()),
            )));
            response.extensions_mut().insert(NoWriteTimeout);
            return Ok(response);
        }
        let connection = request.extensions().get::<Arc<Connection>>().unwrap();
        let leaf = connection.client_chain.first();
        let leaf = leaf.map(|leaf| parse_shallow(leaf).unwrap());
        let end = leaf.map(|leaf| leaf.validity().not_after.timestamp());
        assert_eq!(connection.certificate_end, end);
        let text = format!(
            "{} {:?} {}",
            connection.peer.ip(),
            connection.server_name.as_deref(),
            connection.client_chain.len()
        );
        Ok::<_, Infallible>(Response::new(Body::from(text.into_bytes())))
    }))
}

pub(crate) async fn serve(options: ListenerOptions) -> Served {
    let authority = Authority::new();
    let address = "127.0.0.1:0".parse().unwrap();
    let listener = Listener::bind_with(address, options).await.unwrap();
    let tls = TlsSource::new(&authority.tls_spec()).unwrap();
    let served = Served {
        address: listener.address(),
        tls: Arc::clone(&tls),
        counters: listener.counters(),
        authority,
        drain: Drain::new(),
    };
    tokio::spawn(listener.serve(tls, describe_connection(), served.drain.clone()));
    served
}

impl Served {
    /// A client of HTTP/1.1 without a certificate.
    pub(crate) async fn connect(&self) -> tokio_rustls::client::TlsStream<TcpStream> {
        self.connect_with(b"http/1.1").await
    }

    pub(crate) async fn connect_with(
        &self,
        alpn: &[u8],
    ) -> tokio_rustls::client::TlsStream<TcpStream> {
        self.connect_from(TcpSocket::new_v4().unwrap(), alpn).await
    }

    pub(crate) async fn connect_from(
        &self,
        socket: TcpSocket,
        alpn: &[u8],
    ) -> tokio_rustls::client::TlsStream<TcpStream> {
        let config = self.authority.client_config(false, &[alpn]);
        let tcp = socket.connect(self.address).await.unwrap();
        let name = ServerName::try_from("LocalHost").unwrap();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        connector.connect(name, tcp).await.unwrap()
    }

    async fn ask(&self, config: rustls::ClientConfig, request: &str) -> std::io::Result<String> {
        let tcp = TcpStream::connect(self.address).await?;
        let name = ServerName::try_from("LocalHost").unwrap();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let mut stream = connector.connect(name, tcp).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        Ok(answer)
    }
}

const GET: &str = "GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";

#[tokio::test]
async fn taken_port_is_an_error_that_names_it() {
    let first = Listener::bind("127.0.0.1:0".parse().unwrap())
        .await
        .unwrap();
    assert_ne!(first.address().port(), 0);
    let error = Listener::bind(first.address()).await.unwrap_err();
    assert!(
        error.to_string().contains(&first.address().to_string()),
        "{error}"
    );
}

#[tokio::test]
async fn client_certificates_are_requested_recorded_and_optional() {
    let served = serve(ListenerOptions::default()).await;
    let own = &served.authority;
    let bare = served
        .ask(own.client_config(false, &[b"http/1.1"]), GET)
        .await
        .unwrap();
    assert!(bare.ends_with("127.0.0.1 Some(\"localhost\") 0"), "{bare}");
    let shown = served
        .ask(own.client_config(true, &[b"http/1.1"]), GET)
        .await
        .unwrap();
    assert!(
        shown.ends_with("127.0.0.1 Some(\"localhost\") 1"),
        "{shown}"
    );
    // The client trusts the server, but presents a certificate of another authority.
    let stranger = Authority::new();
    let mut confused = Authority::new();
    confused.ca_pem = own.ca_pem.clone();
    confused.client_der = stranger.client_der.clone();
    confused.client_key = stranger.client_key.clone();
    // The handshake succeeds and the handler verifies the certificate, since a token may accompany
    // it.
    let recorded = served
        .ask(confused.client_config(true, &[b"http/1.1"]), GET)
        .await
        .unwrap();
    assert!(recorded.ends_with(" 1"), "{recorded}");
    // A listener that verifies certificates itself rejects it in the handshake.
    let mut strict = own.tls_spec();
    strict.client_certificates = ClientCertificates::OfAuthorities;
    served.tls.replace(&strict).unwrap();
    let refused = served
        .ask(confused.client_config(true, &[b"http/1.1"]), GET)
        .await;
    assert!(refused.is_err(), "{refused:?}");
    until(|| served.counters.handshake_failures.load(Ordering::Relaxed) == 1).await;
}

#[tokio::test]
async fn plain_http_gets_the_400_of_an_apiserver() {
    let served = serve(ListenerOptions::default()).await;
    for request in [GET, "HEAD / HTTP/1.0\r\n\r\n", "OPTIONS / HTTP/1.0\r\n\r\n"] {
        let mut tcp = TcpStream::connect(served.address).await.unwrap();
        tcp.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        tcp.read_to_string(&mut response).await.unwrap();
        assert_eq!(
            response,
            "HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n"
        );
    }
}

#[tokio::test]
async fn new_certificates_serve_the_next_handshake() {
    let served = serve(ListenerOptions::default()).await;
    let next = Authority::new();
    let before = served
        .ask(next.client_config(false, &[b"http/1.1"]), GET)
        .await;
    assert!(before.is_err());
    served.tls.replace(&next.tls_spec()).unwrap();
    let after = served
        .ask(next.client_config(true, &[b"http/1.1"]), GET)
        .await
        .unwrap();
    assert!(after.ends_with(" 1"), "{after}");
    let nothing = served.tls.replace(&TlsSpec::default());
    assert!(matches!(nothing, Err(TlsError::NoIdentity)));
    let mut halves = next.tls_spec();
    halves.identities[0].key_pem = served.authority.server.key_pem.clone();
    assert!(
        served.tls.replace(&halves).is_err(),
        "a key of another certificate"
    );
    let still = served
        .ask(next.client_config(true, &[b"http/1.1"]), GET)
        .await;
    assert!(still.is_ok(), "the last good one stays");
}

#[tokio::test]
async fn silent_clients_time_out() {
    let options = ListenerOptions {
        handshake_timeout: Duration::from_millis(100),
        first_request_timeout: Duration::from_millis(100),
        http1_idle_timeout: Duration::from_millis(100),
        ..ListenerOptions::default()
    };
    let served = serve(options).await;
    let mut tcp = TcpStream::connect(served.address).await.unwrap();
    assert_eq!(tcp.read(&mut [0]).await.unwrap_or(0), 0, "no handshake");
    for (alpn, sends) in [
        (&b"http/1.1"[..], "GET / HT"),
        (b"h2", ""),
        (b"h2", "PRI * HT"),
    ] {
        let config = served.authority.client_config(false, &[alpn]);
        // Below the listener's other timeouts, which are a minute.
        let closed = tokio::time::timeout(Duration::from_secs(50), served.ask(config, sends)).await;
        let answer = closed.expect(sends).unwrap_or_default();
        assert!(!answer.contains("200"), "{answer}");
    }
}

/// Sends `header`, then a request over TLS, and returns the response.
async fn proxied(served: &Served, header: &[u8]) -> std::io::Result<String> {
    let mut tcp = TcpStream::connect(served.address).await?;
    tcp.write_all(header).await?;
    let config = served.authority.client_config(false, &[b"http/1.1"]);
    let name = ServerName::try_from("localhost").unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let mut stream = connector.connect(name, tcp).await?;
    stream.write_all(GET.as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}

#[tokio::test]
async fn proxy_headers_are_accepted_only_from_listed_balancers() {
    const V1: &[u8] = b"PROXY TCP4 192.0.2.7 10.0.0.1 8080 443\r\n";
    const LOCAL: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x20\x00\x00\x00";
    let named = |network: &str| ListenerOptions {
        proxied_from: Networks::new([network.parse().unwrap()]),
        handshake_timeout: Duration::from_secs(3),
        ..ListenerOptions::default()
    };
    let balanced = serve(named("127.0.0.0/8")).await;
    let answer = proxied(&balanced, V1).await.unwrap();
    assert!(answer.contains("192.0.2.7 "), "{answer}");
    let answer = proxied(&balanced, LOCAL).await.unwrap();
    assert!(answer.contains("127.0.0.1 "), "{answer}");
    let refused = &balanced.counters.headers_refused;
    assert_eq!(refused.load(Ordering::Relaxed), 0);
    // The header is missing, truncated or invalid.
    for header in [&b""[..], &V1[..20], b"PROXY TCP4 me you 1 2\r\n"] {
        let broken = proxied(&balanced, header).await;
        assert!(broken.is_err(), "{header:?}: {broken:?}");
    }
    until(|| refused.load(Ordering::Relaxed) == 3).await;
    // A client that sends nothing times out.
    let mut silent = TcpStream::connect(balanced.address).await.unwrap();
    assert_eq!(silent.read(&mut [0; 1]).await.unwrap(), 0);
    until(|| refused.load(Ordering::Relaxed) == 4).await;

    let open = serve(named("10.0.0.0/8")).await;
    let posed = proxied(&open, V1).await;
    assert!(posed.is_err(), "{posed:?}");
    until(|| open.counters.handshake_failures.load(Ordering::Relaxed) == 1).await;
    assert!(proxied(&open, b"").await.unwrap().contains("127.0.0.1 "));
}

/// The first request may be in transit when the drain reaches the connection.
#[tokio::test]
async fn a_connections_first_request_is_served_during_a_drain() {
    let served = serve(ListenerOptions::default()).await;
    let config = served.authority.client_config(false, &[b"http/1.1"]);
    let tcp = TcpStream::connect(served.address).await.unwrap();
    let name = ServerName::try_from("localhost").unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let mut stream = connector.connect(name, tcp).await.unwrap();
    until(|| served.drain.alive() == 1).await;
    // This is the only connection, so the drain reaches it at once.
    served.drain.start(Duration::from_secs(20));
    until_refused(served.address).await;
    let request = "GET / HTTP/1.1\r\nHost: x\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    let drained = served.drain.finish(Duration::from_secs(20)).await;
    assert_eq!(drained.cut, 0);
}

/// Waits until the listener has closed, which happens some time after the drain begins.
async fn until_refused(address: std::net::SocketAddr) {
    let limit = tokio::time::Instant::now() + Duration::from_secs(20);
    while TcpStream::connect(address).await.is_ok() {
        assert!(tokio::time::Instant::now() < limit, "it listens for ever");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn headers_have_a_bound() {
    let served = serve(ListenerOptions::default()).await;
    let get = |bytes: usize| {
        let fill = "x".repeat(bytes);
        format!("GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\nAuthorization: {fill}\r\n\r\n")
    };
    let config = || served.authority.client_config(false, &[b"http/1.1"]);
    for (bytes, status) in [(1_040_000, 200), (1_050_000, 431), (5_000_000, 431)] {
        let response = served.ask(config(), &get(bytes)).await.unwrap();
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{bytes}: {response}"
        );
    }
}

#[tokio::test]
async fn connections_have_a_bound() {
    let options = ListenerOptions {
        connections_max: 2,
        ..ListenerOptions::default()
    };
    let served = serve(options).await;
    let first = TcpStream::connect(served.address).await.unwrap();
    let _second = TcpStream::connect(served.address).await.unwrap();
    until(|| served.counters.accepted.load(Ordering::Relaxed) == 2).await;
    let config = || served.authority.client_config(false, &[b"http/1.1"]);
    let third = tokio::time::timeout(Duration::from_millis(200), served.ask(config(), GET)).await;
    assert!(third.is_err(), "it waits");
    drop(first);
    let served = served.ask(config(), GET).await.unwrap();
    assert!(served.starts_with("HTTP/1.1 200"));
}

fn client_hello() -> Vec<u8> {
    let config = Arc::new(Authority::new().client_config(false, &[]));
    let name = ServerName::try_from("localhost").unwrap();
    let mut hello = Vec::new();
    let mut client = rustls::ClientConnection::new(config, name).unwrap();
    client.write_tls(&mut hello).unwrap();
    hello
}

/// The other clients stall before, within or after their ClientHello.
#[tokio::test]
async fn silent_connections_do_not_block_new_clients() {
    const HANDSHAKES_MAX: usize = 4;
    let hello = client_hello();
    for sent in [&[][..], &hello[..20], &hello] {
        let served = serve(ListenerOptions {
            handshakes_max: HANDSHAKES_MAX,
            handshake_timeout: Duration::from_secs(3600),
            ..ListenerOptions::default()
        })
        .await;
        let mut silent = Vec::new();
        for _ in 0..HANDSHAKES_MAX {
            let mut tcp = TcpStream::connect(served.address).await.unwrap();
            tcp.write_all(sent).await.unwrap();
            silent.push(tcp);
        }
        let newcomer = tokio::time::timeout(Duration::from_secs(20), served.connect()).await;
        assert!(newcomer.is_ok(), "after {} bytes", sent.len());
        // A slow client is dropped only within its hello.
        let is_shed = served.counters.handshakes_shed.load(Ordering::Relaxed) > 0;
        assert!(!is_shed || sent.len() == 20, "after {} bytes", sent.len());
    }
}

/// Its client may consider it complete, and client-go lists again after a clean close.
#[tokio::test]
async fn an_answered_handshake_that_times_out_is_reset() {
    let served = serve(ListenerOptions {
        handshake_timeout: Duration::from_secs(3),
        ..ListenerOptions::default()
    })
    .await;
    let hello = client_hello();
    let mut tcp = TcpStream::connect(served.address).await.unwrap();
    tcp.write_all(&hello).await.unwrap();
    let end = tcp.read_to_end(&mut Vec::new()).await;
    assert_eq!(end.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
}
