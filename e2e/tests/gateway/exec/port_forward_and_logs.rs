//! `kubectl port-forward` and `kubectl logs -f`.

use std::io::Write as _;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::commands::noise;
use super::fixture::{Fixture, POD, Variant};
use super::session::{Session, within};

/// An HTTP server that echoes request bodies.
pub(crate) struct Echo {
    port: u16,
    serving: JoinHandle<()>,
}

impl Echo {
    pub(crate) async fn start() -> Echo {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let serving = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let service = hyper::service::service_fn(|request: Request<Incoming>| async {
                    let body = request.into_body().collect().await?.to_bytes();
                    Ok::<_, hyper::Error>(Response::new(Full::new(body)))
                });
                let connection = hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service);
                tokio::spawn(connection);
            }
        });
        Echo { port, serving }
    }
}

impl Drop for Echo {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

/// A running `kubectl port-forward` and its local port.
pub(crate) struct Forwarded {
    pub(crate) session: Session,
    port: u16,
}

impl Forwarded {
    pub(crate) async fn start(variant: &Variant, echo: &Echo) -> Forwarded {
        let ports = format!(":{}", echo.port);
        let address = "--address=127.0.0.1";
        let command = variant.command(&["port-forward", address, POD, &ports]);
        let mut session = Session::start(command);
        let line = session.line().await;
        // kubectl prints `Forwarding from 127.0.0.1:LOCAL -> REMOTE`.
        let port = line.split([':', ' ']).nth(3).unwrap().parse();
        let port = port.unwrap_or_else(|_| panic!("{line}"));
        Forwarded { session, port }
    }

    /// Opens an HTTP connection through the forwarded port.
    pub(crate) async fn connect(&self) -> http1::SendRequest<Full<Bytes>> {
        let stream = TcpStream::connect(("127.0.0.1", self.port)).await.unwrap();
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        sender
    }
}

/// Sends a body, and asserts that it is echoed unchanged.
pub(crate) async fn exchange(sender: &mut http1::SendRequest<Full<Bytes>>, payload: &Bytes) {
    let request = Request::post("/").header("host", "pod");
    let request = request.body(Full::new(payload.clone())).unwrap();
    // hyper refuses a request until its task has finished the previous exchange.
    within("an idle connection", sender.ready()).await.unwrap();
    let response = within("a response", sender.send_request(request))
        .await
        .unwrap();
    let body = within("the response body", response.into_body().collect()).await;
    assert!(body.unwrap().to_bytes() == payload, "not what was sent");
}

pub(crate) async fn a_forwarded_port_carries_http(fixture: &Fixture) {
    let echo = Echo::start().await;
    let body = Bytes::from(noise(1 << 20));
    for variant in &fixture.variants {
        let forwarded = Forwarded::start(variant, &echo).await;
        let mut at_once = tokio::task::JoinSet::new();
        for _ in 0..4 {
            let mut sender = forwarded.connect().await;
            let body = body.clone();
            at_once.spawn(async move {
                exchange(&mut sender, &body).await;
                exchange(&mut sender, &body).await;
            });
        }
        at_once.join_all().await;
    }
}

/// The pod's log, to which lines can be added.
pub(crate) struct Log(std::fs::File);

impl Log {
    pub(crate) fn of(fixture: &Fixture) -> Log {
        let mut options = std::fs::File::options();
        let file = options.create(true).append(true);
        Log(file.open(fixture.path(&format!("{POD}.log"))).unwrap())
    }

    pub(crate) fn add(&mut self, line: &str) {
        writeln!(self.0, "{line}").unwrap();
    }
}

pub(crate) async fn a_log_is_followed_line_by_line(fixture: &Fixture) {
    let mut log = Log::of(fixture);
    log.add("the beginning");
    for (n, variant) in fixture.variants.iter().enumerate() {
        let mut session = Session::start(variant.command(&["logs", "-f", POD]));
        assert_eq!(session.line().await, "the beginning", "{}", variant.name);
        for before in 0..n * 20 {
            assert_eq!(session.line().await, format!("line {before}"));
        }
        for line in n * 20..(n + 1) * 20 {
            let line = format!("line {line}");
            log.add(&line);
            assert_eq!(session.line().await, line, "{}", variant.name);
        }
    }
}
