//! HTTP/1.1 connections without a request: what they hold is given up, and nobody notices.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use http::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use sluice_gateway::listener::ListenerOptions;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::fake::{Fake, Options, UpgradeAnswer, fine};
use crate::listening::{BIG, Served, serve};
use crate::rig::{Rig, until};

const GET: &[u8] = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n";

/// Longer than it takes to come to rest.
const WHILE: Duration = Duration::from_millis(1500);

type Client = TlsStream<TcpStream>;

/// One answer of `telling`, which ends with the number of certificates.
async fn answer(client: &mut Client) -> String {
    let mut answer = Vec::new();
    while !answer.ends_with(b"\") 0") {
        assert_ne!(client.read_buf(&mut answer).await.unwrap(), 0, "ended");
    }
    String::from_utf8(answer).unwrap()
}

fn parked(served: &Served) -> u64 {
    served.counters.parked.load(Ordering::Relaxed)
}

/// A connection at rest after its `count`th request of all.
async fn rested(served: &Served, count: u64) -> Client {
    let mut client = served.connect().await;
    client.write_all(GET).await.unwrap();
    let first = answer(&mut client).await;
    assert!(first.starts_with("HTTP/1.1 200"), "{first}");
    until(|| parked(served) == count).await;
    client
}

#[tokio::test]
async fn a_request_wakes_a_connection_wherever_it_is_torn() {
    let served = serve(ListenerOptions::default()).await;
    let mut client = rested(&served, 1).await;
    // Whole, and at rest again.
    client.write_all(GET).await.unwrap();
    let second = answer(&mut client).await;
    assert!(second.starts_with("HTTP/1.1 200") && !second.contains("connection: close"));
    until(|| parked(&served) == 2).await;
    // Torn within the head, where it does not rest.
    let (begun, rest) = GET.split_at(9);
    client.write_all(begun).await.unwrap();
    tokio::time::sleep(WHILE).await;
    client.write_all(rest).await.unwrap();
    assert!(answer(&mut client).await.starts_with("HTTP/1.1 200"));
    assert_eq!(parked(&served), 2, "a head is no rest");
    until(|| parked(&served) == 3).await;
    // Two at once.
    client.write_all(&GET.repeat(2)).await.unwrap();
    let mut both = answer(&mut client).await;
    if both.matches("200 OK").count() == 1 {
        both += &answer(&mut client).await;
    }
    assert_eq!(both.matches("200 OK").count(), 2, "{both}");
}

/// As fast as it can, about the moment at which connections are put to rest.
#[tokio::test]
async fn nothing_is_lost_while_it_comes_to_rest() {
    let served = serve(ListenerOptions::default()).await;
    let ask = async |early: u64| {
        let mut client = served.connect().await;
        for _ in 0..3 {
            client.write_all(GET).await.unwrap();
            assert!(answer(&mut client).await.starts_with("HTTP/1.1 200"));
            tokio::time::sleep(Duration::from_micros(1_001_500 - early * 100)).await;
        }
    };
    futures_util::future::join_all((0..30).map(ask)).await;
}

#[tokio::test]
async fn what_is_not_read_yet_is_no_rest() {
    let served = serve(ListenerOptions::default()).await;
    let mut client = served.connect().await;
    let get = b"GET /big HTTP/1.1\r\nHost: x\r\n\r\n";
    client.write_all(get).await.unwrap();
    tokio::time::sleep(WHILE).await;
    assert_eq!(parked(&served), 0, "the answer is not sent");
    let mut bytes = 0;
    while bytes < BIG {
        let mut buffer = vec![0; 1 << 16];
        let read = client.read(&mut buffer).await.unwrap();
        assert_ne!(read, 0, "ended after {bytes}");
        bytes += read;
    }
    until(|| parked(&served) == 1).await;
}

#[tokio::test]
async fn a_long_request_is_no_rest() {
    let served = serve(ListenerOptions::default()).await;
    let mut client = served.connect().await;
    let get = b"GET /slow HTTP/1.1\r\nHost: x\r\n\r\n";
    client.write_all(get).await.unwrap();
    tokio::time::sleep(WHILE).await;
    assert_eq!(parked(&served), 0);
}

/// The time that a client has is counted from its last request, rest or no rest.
#[tokio::test]
async fn rest_does_not_lengthen_a_clients_time() {
    for begun in [&b""[..], b"GET / HT"] {
        let options = ListenerOptions {
            http1_idle_timeout: Duration::from_secs(4),
            ..ListenerOptions::default()
        };
        let served = serve(options).await;
        let since = Instant::now();
        let mut client = rested(&served, 1).await;
        tokio::time::sleep(WHILE).await;
        client.write_all(begun).await.unwrap();
        let mut said = Vec::new();
        let _ = client.read_to_end(&mut said).await;
        let took = since.elapsed();
        assert!(said.is_empty(), "{said:?}");
        assert!(took >= Duration::from_secs(4), "{begun:?}: {took:?}");
        assert!(took < Duration::from_secs(6), "{begun:?}: {took:?}");
        until(|| served.drain.alive() == 0).await;
    }
}

#[tokio::test]
async fn a_connection_at_rest_leaves_with_the_drain_and_with_its_client() {
    let served = serve(ListenerOptions::default()).await;
    let mut leaving = rested(&served, 1).await;
    leaving.shutdown().await.unwrap();
    until(|| served.drain.alive() == 0).await;
    let mut staying = rested(&served, 2).await;
    let drained = served.drain.finish(Duration::from_secs(20)).await;
    assert_eq!(drained.cut, 0);
    let mut said = Vec::new();
    staying.read_to_end(&mut said).await.unwrap(); // an error without a close notice
    assert!(said.is_empty(), "{said:?}");
    let mut said = Vec::new();
    leaving.read_to_end(&mut said).await.unwrap();
    assert!(said.is_empty(), "{said:?}");
}

#[tokio::test]
async fn a_connection_at_rest_is_cut_with_the_others() {
    let served = serve(ListenerOptions::default()).await;
    let _client = rested(&served, 1).await;
    served.drain.cut_now();
    until(|| served.drain.alive() == 0).await;
}

#[tokio::test]
async fn the_guard_is_awake_after_a_rest() {
    let served = serve(ListenerOptions::default()).await;
    let mut client = rested(&served, 1).await;
    let bad = b"GET / HTTP/1.1\r\nHost: x\r\nHost: y\r\n\r\n";
    client.write_all(bad).await.unwrap();
    let mut said = Vec::new();
    client.read_to_end(&mut said).await.unwrap();
    assert!(said.starts_with(b"HTTP/1.1 400"), "{said:?}");
}

#[tokio::test]
async fn a_tunnel_begins_after_a_rest() {
    let upgrade = UpgradeAnswer {
        head: "HTTP/1.1 101 Switching\r\nConnection: Upgrade\r\nUpgrade: SPDY/3.1\r\n\r\n".into(),
        echoes: true,
    };
    let options = Options {
        upgrade,
        ..Options::default()
    };
    let fake = Fake::start(options, fine()).await;
    let rig = Rig::of([fake.url()]).await;
    let mut client = rig.http1().await;
    let ask = |method: &str, path: &str| {
        let request = Request::builder().method(method).uri(path);
        request.header("host", "localhost")
    };
    let bare = http_body_util::Full::<bytes::Bytes>::default;
    let first = ask("GET", "/api/v1/pods").body(bare()).unwrap();
    let first = client.send_request(first).await.unwrap();
    assert_eq!(first.status(), StatusCode::OK);
    drop(first);
    tokio::time::sleep(WHILE).await;
    until(|| rig.counters.parked.load(Ordering::Relaxed) == 1).await;
    let exec = ask("POST", "/api/v1/namespaces/n/pods/p/exec?command=sh")
        .header("connection", "Upgrade")
        .header("upgrade", "SPDY/3.1")
        .body(bare())
        .unwrap();
    let response = client.send_request(exec).await.unwrap();
    assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
    let mut tunnel = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    for _ in 0..2 {
        tunnel.write_all(b"a").await.unwrap();
        assert_eq!(tunnel.read_u8().await.unwrap(), b'a');
        tokio::time::sleep(WHILE).await; // a tunnel does not rest
    }
    assert_eq!(rig.counters.parked.load(Ordering::Relaxed), 1);
}

/// The time between two requests is not the time for a head, on a connection awake or at rest.
#[tokio::test]
async fn later_heads_have_no_more_time_than_the_first() {
    let served = serve(ListenerOptions {
        first_request_timeout: WHILE,
        http1_idle_timeout: Duration::from_secs(3600),
        ..ListenerOptions::default()
    })
    .await;
    let resting = rested(&served, 1).await;
    let mut awake = served.connect().await;
    awake.write_all(GET).await.unwrap();
    answer(&mut awake).await;
    for mut client in [awake, resting] {
        let began = Instant::now();
        client.write_all(b"GET / HTTP/1.1\r\nx: ").await.unwrap();
        while client.write_all(b"x").await.is_ok() {
            assert!(
                began.elapsed() < Duration::from_secs(20),
                "it is still open"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert!(began.elapsed() >= WHILE);
    }
}

#[tokio::test]
async fn a_head_that_has_begun_at_rest_is_answered_in_a_drain() {
    let served = serve(ListenerOptions::default()).await;
    let mut client = rested(&served, 1).await;
    let (begun, rest) = GET.split_at(9);
    client.write_all(begun).await.unwrap();
    tokio::time::sleep(WHILE / 5).await;
    served.drain.start(Duration::ZERO);
    tokio::time::sleep(WHILE / 5).await;
    client.write_all(rest).await.unwrap();
    assert!(answer(&mut client).await.starts_with("HTTP/1.1 200"));
}

const POST: &str = "POST / HTTP/1.1\r\nHost: x\r\n";

/// Its handler reads no content, so that an answer shows when a request is served.
#[tokio::test]
async fn a_content_is_waited_for_beyond_the_time_for_a_head() {
    let served = serve(ListenerOptions {
        first_request_timeout: WHILE,
        http1_idle_timeout: WHILE * 2,
        ..ListenerOptions::default()
    })
    .await;
    let trickle = async |mut client: Client| {
        let begun = format!("{POST}Content-Length: 2\r\n\r\na");
        client.write_all(begun.as_bytes()).await.unwrap();
        assert!(
            tokio::time::timeout(WHILE * 2, client.read_u8())
                .await
                .is_err()
        );
        client.write_all(b"b").await.unwrap();
        assert!(answer(&mut client).await.starts_with("HTTP/1.1 200"));
        client.write_all(GET).await.unwrap();
        assert!(answer(&mut client).await.starts_with("HTTP/1.1 200"));
    };
    tokio::join!(
        trickle(rested(&served, 1).await),
        trickle(served.connect().await)
    );
}

#[tokio::test]
async fn nobody_is_kept_waiting_who_may_wait_for_us() {
    let served = serve(ListenerOptions::default()).await;
    for said in [
        format!("{POST}Content-Length: 2\r\nExpect: 100-continue\r\n\r\n"),
        format!("{POST}Transfer-Encoding: chunked\r\n\r\n"),
        format!("{POST}Content-Length: 99999\r\n\r\n{}", "x".repeat(8192)),
        format!("{POST}\r\n{POST}Content-Length: 2\r\n\r\n"),
    ] {
        let mut client = served.connect().await;
        client.write_all(said.as_bytes()).await.unwrap();
        let answered = tokio::time::timeout(Duration::from_secs(20), answer(&mut client)).await;
        assert!(answered.is_ok(), "{said:.80}");
    }
}
