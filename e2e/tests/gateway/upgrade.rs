//! Tunnels and streams through the real binary: exec, attach and port-forward over SPDY and
//! WebSocket, followed logs, and watches. A fake kube-apiserver sends each piece when the test
//! tells it to. `exec` has the tests with real clients and a real apiserver.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use sluice_e2e::client::Client;
use sluice_e2e::fake::{self, Fake, FakeResponse, Streamed};
use sluice_e2e::lines::Lines;
use sluice_e2e::process::eventually;
use sluice_e2e::site::Site;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{Semaphore, mpsc};

const LIMIT: Duration = Duration::from_secs(60);

/// Method, upgrade protocol, and the name and value of the header that selects the subprotocol.
const PROTOCOLS: [(&str, &str, &str, &str); 2] = [
    (
        "POST",
        "SPDY/3.1",
        "x-stream-protocol-version",
        "v4.channel.k8s.io",
    ),
    (
        "GET",
        "websocket",
        "sec-websocket-protocol",
        "v5.channel.k8s.io",
    ),
];

/// Controls the fake kube-apiserver while it runs.
struct UpstreamControl {
    /// Each permit allows one 101 response.
    may_upgrade: Semaphore,
    /// The body of the next streamed response.
    streamed: Mutex<Option<mpsc::UnboundedReceiver<Bytes>>>,
}

async fn script(control: Arc<UpstreamControl>, request: Request<Incoming>) -> FakeResponse {
    let path = request.uri().path().to_owned();
    if path.contains("/pods/refused/") {
        let mut response = fake::answer(403, r#"{"kind":"Status","code":403,"message":"not you"}"#);
        response
            .headers_mut()
            .insert("x-more", "1".parse().unwrap());
        return response;
    }
    if request.headers().contains_key("upgrade") {
        control.may_upgrade.acquire().await.unwrap().forget();
        return accept(request);
    }
    match control.streamed.lock().take() {
        Some(bytes) => Response::new(Streamed(bytes).boxed()),
        // What a real kube-apiserver returns for an exec without an upgrade.
        None => fake::answer(
            400,
            r#"{"kind":"Status","message":"Upgrade request required"}"#,
        ),
    }
}

/// Responds with 101 and echoes the input in upper case. At the client's EOF, sends `bye` and
/// closes.
fn accept(mut request: Request<Incoming>) -> FakeResponse {
    let mut response = Response::builder()
        .status(101)
        .header("connection", "Upgrade");
    for name in [
        "upgrade",
        "x-stream-protocol-version",
        "sec-websocket-protocol",
    ] {
        if let Some(value) = request.headers().get(name) {
            response = response.header(name, value);
        }
    }
    tokio::spawn(async move {
        let upgraded = hyper::upgrade::on(&mut request).await.unwrap();
        let mut tunnel = TokioIo::new(upgraded);
        let mut buffer = vec![0; 16 * 1024];
        while let Ok(count @ 1..) = tunnel.read(&mut buffer).await {
            let piece = buffer[..count].to_ascii_uppercase();
            if tunnel.write_all(&piece).await.is_err() || tunnel.flush().await.is_err() {
                return;
            }
        }
        let _ = tunnel.write_all(b"bye").await;
        let _ = tunnel.shutdown().await;
    });
    response.body(Full::default().boxed()).unwrap()
}

/// An upgrade request with spoofed identity headers.
fn upgrade_request(
    client: &Client,
    path: &str,
    (method, protocol, header, version): (&str, &str, &str, &str),
) -> Request<Full<Bytes>> {
    client
        .request(method, path)
        .uri(path)
        .header("host", "localhost")
        .header("connection", "Upgrade")
        .header("upgrade", protocol)
        .header(header, version)
        .header("sec-websocket-key", "a2V5")
        .header("sec-websocket-version", "13")
        .header("x-remote-user", "root")
        .header("x-remote-group", "system:masters")
        .body(Full::default())
        .unwrap()
}

async fn open(site: &Site, path: &str, row: (&str, &str, &str, &str)) -> TokioIo<Upgraded> {
    let user = site.superuser_client();
    let mut sender = user.http1().await.unwrap();
    let response = sender
        .send_request(upgrade_request(&user, path, row))
        .await
        .unwrap();
    assert_eq!(response.status(), 101);
    TokioIo::new(hyper::upgrade::on(response).await.unwrap())
}

async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    let done = tokio::time::timeout(LIMIT, future).await;
    done.unwrap_or_else(|_| panic!("waited {LIMIT:?} for {what}"))
}

/// Waits for each piece's echo before it sends the next, which fails if the gateway buffers.
async fn assert_echo(tunnel: &mut TokioIo<Upgraded>, pieces: usize) {
    for n in 0..pieces {
        let piece = format!("piece {n} ");
        tunnel.write_all(piece.as_bytes()).await.unwrap();
        tunnel.flush().await.unwrap();
        let mut response = vec![0; piece.len()];
        within("the echo of a piece", tunnel.read_exact(&mut response))
            .await
            .unwrap();
        assert_eq!(response, piece.to_ascii_uppercase().as_bytes());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tunnels_and_streams_pass_through_the_gateway() {
    let site = Site::create();
    site.write("sluice.yaml", &site.proxy_config());
    let control = Arc::new(UpstreamControl {
        may_upgrade: Semaphore::new(0),
        streamed: Mutex::default(),
    });
    let serving = site.own.issue("upstream", &[], &[]);
    let shared = Arc::clone(&control);
    let upstream = Fake::start(0, &serving, move |request| {
        script(Arc::clone(&shared), request)
    })
    .await;
    site.cluster("main", upstream.port, "own.crt", "  default: true\n");
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;

    upgrade_waits_for_the_upstream(&site, &upstream, &control).await;
    bytes_pass_both_ways_at_once_and_half_closed(&site, &control).await;
    a_refusal_passes_as_it_is(&site).await;
    over_http2_there_is_no_upgrade(&site, &upstream).await;
    lines_of_a_followed_log_come_one_by_one(&site, &control).await;
    events_of_a_watch_come_one_by_one(&site, &control).await;
    a_large_stream_does_not_hold_up_another_one(&site, &control).await;
    the_drain_ends_tunnels(&site, &control, &mut gateway).await;
}

async fn upgrade_waits_for_the_upstream(site: &Site, upstream: &Fake, control: &UpstreamControl) {
    for what in [
        "exec?command=sh&stdin=true",
        "attach?stdin=true",
        "portforward?ports=80",
    ] {
        for row in PROTOCOLS {
            let path = format!("/api/v1/namespaces/n/pods/p/{what}");
            let before = upstream.seen().len();
            let user = site.superuser_client();
            let mut sender = user.http1().await.unwrap();
            let mut pending = Box::pin(sender.send_request(upgrade_request(&user, &path, row)));
            let arrived = eventually("the request to arrive", LIMIT, || async {
                if upstream.seen().len() > before {
                    Ok(())
                } else {
                    Err("not yet".to_owned())
                }
            });
            tokio::select! {
                biased;
                early = &mut pending => panic!("the gateway responded before the upstream: {early:?}"),
                () = arrived => {}
            }
            control.may_upgrade.add_permits(1);
            let response = within("the response", pending).await.unwrap();
            assert_eq!(
                (response.status().as_u16(), &response.headers()["upgrade"]),
                (101, &row.1.parse().unwrap())
            );
            assert_eq!(response.headers()[row.2], row.3);
            let mut tunnel = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
            assert_echo(&mut tunnel, 3).await;

            let seen = upstream.seen().pop().unwrap();
            assert_eq!(seen.uri, path, "byte for byte");
            let values = |name: &str| -> Vec<String> {
                let all = seen.headers.get_all(name).iter();
                all.map(|v| v.to_str().unwrap().to_owned()).collect()
            };
            assert_eq!(values("impersonate-user"), ["admin"]);
            assert_eq!(
                values("impersonate-group"),
                ["system:masters", "system:authenticated"]
            );
            assert_eq!(values(row.2), [row.3]);
            assert_eq!(
                values("x-remote-user").len() + values("x-remote-group").len(),
                0,
                "{seen:?}"
            );
        }
    }
}

async fn bytes_pass_both_ways_at_once_and_half_closed(site: &Site, control: &UpstreamControl) {
    for row in PROTOCOLS {
        control.may_upgrade.add_permits(1);
        let tunnel = open(site, "/api/v1/namespaces/n/pods/p/exec?command=cat", row).await;
        let (mut read, mut write) = tokio::io::split(tunnel);
        let sent: Vec<u8> = b"abcdefghijklmnop".repeat(64 * 1024);
        let expected = [&sent.to_ascii_uppercase()[..], b"bye"].concat();
        let writing = async {
            write.write_all(&sent).await.unwrap();
            // After a half-close, the remaining response bytes must still arrive.
            write.shutdown().await.unwrap();
        };
        let mut echoed = Vec::new();
        let reading = async { read.read_to_end(&mut echoed).await.unwrap() };
        within("a MiB both ways", async { tokio::join!(writing, reading) }).await;
        assert!(
            echoed == expected,
            "{} of {} bytes",
            echoed.len(),
            expected.len()
        );
    }
}

async fn a_refusal_passes_as_it_is(site: &Site) {
    for row in PROTOCOLS {
        let user = site.superuser_client();
        let mut sender = user.http1().await.unwrap();
        let request = upgrade_request(&user, "/api/v1/namespaces/n/pods/refused/exec", row);
        let response = within("the refusal", sender.send_request(request))
            .await
            .unwrap();
        assert_eq!(
            (response.status().as_u16(), &response.headers()["x-more"]),
            (403, &"1".parse().unwrap())
        );
        assert!(
            !response.headers().contains_key("x-sluice-origin"),
            "the response comes from the upstream"
        );
        let body = response.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(
            &body[..],
            br#"{"kind":"Status","code":403,"message":"not you"}"#
        );
    }
}

/// HTTP/2 has no upgrades. The header is dropped, and the upstream's error is returned.
async fn over_http2_there_is_no_upgrade(site: &Site, upstream: &Fake) {
    let user = site.superuser_client();
    let connection = user.http2().await.unwrap();
    let request = user.request("POST", "/api/v1/namespaces/n/pods/p/exec?command=sh");
    let request = request
        .header("upgrade", "SPDY/3.1")
        .body(Full::default())
        .unwrap();
    let response = within("a refusal", connection.exchange(request))
        .await
        .unwrap();
    assert_eq!(response.status, 400, "{response:?}");
    let seen = upstream.seen().pop().unwrap();
    assert!(!seen.headers.contains_key("upgrade"), "{seen:?}");
}

/// Opens a stream whose body the test supplies through the returned sender.
async fn stream(
    site: &Site,
    control: &UpstreamControl,
    path: &str,
) -> (mpsc::UnboundedSender<Bytes>, Lines) {
    let (send, receive) = mpsc::unbounded_channel();
    *control.streamed.lock() = Some(receive);
    let lines = within(
        "the headers of a stream",
        Lines::open(&site.superuser_client(), path),
    )
    .await
    .unwrap();
    (send, lines)
}

async fn lines_of_a_followed_log_come_one_by_one(site: &Site, control: &UpstreamControl) {
    let path = "/api/v1/namespaces/n/pods/p/log?follow=true";
    let (send, mut lines) = stream(site, control, path).await;
    let mut slowest = Duration::ZERO;
    for n in 0..50 {
        let line = format!("line {n}");
        let sent = Instant::now();
        send.send(format!("{line}\n").into()).unwrap();
        assert_eq!(lines.next().await.unwrap(), Some(line));
        slowest = slowest.max(sent.elapsed());
    }
    println!("the slowest of 50 lines took {slowest:?}");
    drop(send);
    assert_eq!(lines.next().await.unwrap(), None);
}

async fn events_of_a_watch_come_one_by_one(site: &Site, control: &UpstreamControl) {
    let path = "/api/v1/namespaces/n/configmaps?watch=1&resourceVersion=1";
    let (send, mut lines) = stream(site, control, path).await;
    for version in 2..30_u64 {
        let event = format!(
            r#"{{"type":"ADDED","object":{{"metadata":{{"name":"a","resourceVersion":"{version}"}}}}}}"#
        );
        // Split the event, to check that its second part is forwarded without delay.
        let (first, second) = event.split_at(20);
        send.send(first.to_owned().into()).unwrap();
        send.send(format!("{second}\n").into()).unwrap();
        assert_eq!(
            lines.event().await,
            ("ADDED".to_owned(), "a".to_owned(), version)
        );
    }
    drop(send);
    assert_eq!(lines.next().await.unwrap(), None);
}

/// One client does not read a large log. Another's lines must still arrive.
async fn a_large_stream_does_not_hold_up_another_one(site: &Site, control: &UpstreamControl) {
    let path = "/api/v1/namespaces/n/pods/p/log?follow=true";
    let (flood, unread) = stream(site, control, path).await;
    for _ in 0..256 {
        flood.send(Bytes::from(vec![b'x'; 64 * 1024])).unwrap();
    }
    let (send, mut lines) = stream(site, control, path).await;
    for n in 0..20 {
        send.send(format!("line {n}\n").into()).unwrap();
        assert_eq!(lines.next().await.unwrap(), Some(format!("line {n}")));
    }
    drop((flood, unread));
}

async fn the_drain_ends_tunnels(
    site: &Site,
    control: &UpstreamControl,
    gateway: &mut sluice_e2e::sluice::Gateway,
) {
    control.may_upgrade.add_permits(1);
    let mut tunnel = open(
        site,
        "/api/v1/namespaces/n/pods/p/exec?command=sh",
        PROTOCOLS[1],
    )
    .await;
    assert_echo(&mut tunnel, 1).await;
    let started = Instant::now();
    let process = gateway.process().unwrap();
    process.signal(rustix::process::Signal::TERM);
    let mut rest = Vec::new();
    // The tunnel must close, cleanly or not.
    let _ = within("the tunnel's end", tunnel.read_to_end(&mut rest)).await;
    let status = process.wait_exit(LIMIT);
    println!(
        "ended {:?} after the signal, with a tunnel open",
        started.elapsed()
    );
    assert_eq!(status.code(), Some(0));
    sluice_e2e::threshold::at_most("the drain", started.elapsed(), Duration::from_secs(2 + 5));
}
