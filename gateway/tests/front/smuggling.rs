//! Request smuggling. If two parsers could read a request differently, the gateway rejects it or
//! closes its connection, and the upstream never receives it in full.
//!
//! The HTTP/1.1 tests use raw sockets. A second request follows each ambiguous one, and a shared
//! connection would attribute it to another client if it were parsed. The HTTP/2 tests send raw
//! frames with headers that are invalid in HTTP/1.1. The gateway must not forward those, because a
//! later hop may translate the request to HTTP/1.1.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::ambiguous::{self, SECOND};
use crate::fake::{Fake, Options, answer, content, fine, script};
use crate::frames::{self, DATA, END_HEADERS, END_STREAM, Frame, GET, GOAWAY, HEADERS, RST_STREAM};
use crate::rig::{Rig, until};

/// Sends `bytes` on a new HTTP/1.1 connection, and returns all that arrives until it closes.
async fn send_http1(rig: &Rig, bytes: &[u8]) -> String {
    let mut stream = rig.tls(&[b"http/1.1"]).await;
    // The gateway may close the connection during this write.
    let _ = stream.write_all(bytes).await;
    let mut received = Vec::new();
    let read = async { while let Ok(1..) = stream.read_buf(&mut received).await {} };
    let ended = tokio::time::timeout(Duration::from_secs(5), read).await;
    let text = String::from_utf8_lossy(&received).into_owned();
    assert!(
        ended.is_ok(),
        "still open after the request {bytes:?} and the response {text:?}"
    );
    text
}

#[tokio::test]
async fn ambiguous_http1_headers_are_rejected() {
    let fake = Fake::start(Options::default(), fine()).await;
    let rig = Rig::of([fake.url()]).await;
    for first in ambiguous::headers() {
        let text = send_http1(&rig, format!("{first}{SECOND}").as_bytes()).await;
        let responses = text.matches("HTTP/1.1 ").count();
        let is_rejected = text.is_empty() || text.starts_with("HTTP/1.1 4");
        assert!(
            is_rejected && responses <= 1,
            "{first:?} got the response {text:?}"
        );
    }
    assert_eq!(fake.requests(), 0);
}

#[tokio::test]
async fn stray_bytes_in_framing_headers_get_400() {
    let fake = Fake::start(Options::default(), fine()).await;
    let rig = Rig::of([fake.url()]).await;
    for first in ambiguous::stray_bytes() {
        let text = send_http1(&rig, format!("{first}{SECOND}").as_bytes()).await;
        let responses = text.matches("HTTP/1.1 ").count();
        assert!(
            text.starts_with("HTTP/1.1 400") && responses == 1,
            "{first:?} got the response {text:?}"
        );
    }
    assert_eq!(fake.requests(), 0);
}

/// Counts of the request bodies that an upstream has read.
#[derive(Default)]
struct Bodies {
    /// Those that have ended, cleanly or not.
    ended: usize,
    /// Those that have ended cleanly.
    complete: usize,
}

/// Starts an upstream that reads each request body, and counts how they end.
async fn body_reading_upstream() -> (Fake, Arc<Mutex<Bodies>>) {
    let bodies = Arc::new(Mutex::new(Bodies::default()));
    let seen = Arc::clone(&bodies);
    let act = move |mut exchange: crate::fake::Exchange| {
        let seen = Arc::clone(&seen);
        async move {
            content(&mut exchange.request).await;
            let is_complete = exchange.request.body().is_end_stream();
            {
                let mut seen = seen.lock();
                seen.ended += 1;
                seen.complete += usize::from(is_complete);
            }
            answer(exchange, StatusCode::OK, "{}").await;
        }
    };
    (Fake::start(Options::default(), script(act)).await, bodies)
}

/// The headers are valid and may already be forwarded, but the upstream must not see the body end.
#[tokio::test]
async fn ambiguous_chunked_bodies_never_arrive_complete() {
    let (fake, bodies) = body_reading_upstream().await;
    let rig = Rig::of([fake.url()]).await;
    for first in ambiguous::chunks() {
        let text = send_http1(&rig, format!("{first}{SECOND}").as_bytes()).await;
        let responses = text.matches("HTTP/1.1 ").count();
        let is_rejected = !text.starts_with("HTTP/1.1 2") && responses <= 1;
        assert!(is_rejected, "{first:?} got the response {text:?}");
    }
    until(|| bodies.lock().ended == fake.requests()).await;
    assert_eq!(bodies.lock().complete, 0);
}

#[tokio::test]
async fn an_absolute_target_must_match_the_host_header() {
    let fake = Fake::start(Options::default(), fine()).await;
    let rig = Rig::of([fake.url()]).await;
    let close = "Connection: close\r\n\r\n";
    for (target, host, expected) in [
        ("http://a/api/v1/pods", "Host: b\r\n", "400"),
        ("http://a:1/api/v1/pods", "Host: a\r\n", "400"),
        ("http://u@a/api/v1/pods", "Host: a\r\n", "400"),
        ("http://A/api/v1/pods", "Host: a\r\n", "200"),
        ("/api/v1/pods", "Host: a\r\n", "200"),
    ] {
        let request = format!("GET {target} HTTP/1.1\r\n{host}{close}");
        let text = send_http1(&rig, request.as_bytes()).await;
        let status = format!("HTTP/1.1 {expected}");
        assert!(text.starts_with(&status), "{target} {host}: {text:?}");
    }
    assert_eq!(fake.requests(), 2);
}

/// How the gateway handles a stream: `ok`, `400`, another status, or how it ends the stream.
async fn read_outcome(stream: &mut (impl tokio::io::AsyncRead + Unpin)) -> String {
    let reading = async {
        loop {
            let Some(Frame { kind, payload }) = frames::next(stream).await else {
                return "closed".to_owned();
            };
            // HPACK encodes `:status: 200` as 0x88, and `:status: 400` as 0x8c.
            match (kind, payload.first()) {
                (HEADERS, Some(0x88)) => return "ok".to_owned(),
                (HEADERS, Some(0x8c)) => return "400".to_owned(),
                (HEADERS, first) => return format!("status {first:?}"),
                (RST_STREAM, _) => return "reset".to_owned(),
                (GOAWAY, _) => return "goaway".to_owned(),
                _ => {}
            }
        }
    };
    let in_time = tokio::time::timeout(Duration::from_secs(5), reading).await;
    in_time.unwrap_or_else(|_| "timeout".to_owned())
}

/// As the value of a replaced pseudo-header, this leaves it out.
const OMIT: &str = "-";

/// The header block of a GET, with one pseudo-header replaced and `extra` appended. The value
/// [`OMIT`] removes the pseudo-header.
fn modified_get(replace: Option<(&str, &str)>, extra: &[(&str, &str)]) -> Vec<u8> {
    let fields = GET.map(|(name, value)| match replace {
        Some((replaced, new)) if replaced == name => (name, new.to_owned()),
        _ => (name, value.to_owned()),
    });
    let kept = fields.iter().filter(|(_, value)| value != OMIT);
    let mut bytes: Vec<u8> = kept.flat_map(|(name, v)| frames::field(name, v)).collect();
    bytes.extend(frames::block(extra));
    bytes
}

#[tokio::test]
async fn malformed_http2_headers_are_rejected() {
    let fake = Fake::start(Options::default(), fine()).await;
    let rig = Rig::of([fake.url()]).await;
    let reordered = frames::block(&[("a", "b"), (":method", "GET"), (":path", "/api/v1/pods")]);
    for (name, block) in [
        ("no method", modified_get(Some((":method", OMIT)), &[])),
        ("no path", modified_get(Some((":path", OMIT)), &[])),
        ("no scheme", modified_get(Some((":scheme", OMIT)), &[])),
        ("empty path", modified_get(Some((":path", "")), &[])),
        (
            "path without slash",
            modified_get(Some((":path", "api/v1/pods")), &[]),
        ),
        (
            "path with a space",
            modified_get(Some((":path", "/api/v1/pods HTTP/1.1")), &[]),
        ),
        (
            "path with CRLF",
            modified_get(Some((":path", "/a\r\nA: b")), &[]),
        ),
        (
            "an absolute URI as the path",
            modified_get(Some((":path", "http://evil/a")), &[]),
        ),
        (
            "method with a space",
            modified_get(Some((":method", "GET /x HTTP/1.1\r\nA:")), &[]),
        ),
        ("two paths", modified_get(None, &[(":path", "/b")])),
        ("two methods", modified_get(None, &[(":method", "POST")])),
        (
            "an unknown pseudo-header",
            modified_get(None, &[(":evil", "b")]),
        ),
        (
            "a response's pseudo-header",
            modified_get(None, &[(":status", "200")]),
        ),
        ("pseudo-headers after a regular header", reordered),
        ("an upper-case name", modified_get(None, &[("A", "b")])),
        (
            "connection",
            modified_get(None, &[("connection", "keep-alive")]),
        ),
        ("keep-alive", modified_get(None, &[("keep-alive", "1")])),
        (
            "proxy-connection",
            modified_get(None, &[("proxy-connection", "close")]),
        ),
        (
            "transfer-encoding",
            modified_get(None, &[("transfer-encoding", "chunked")]),
        ),
        ("upgrade", modified_get(None, &[("upgrade", "websocket")])),
        ("te", modified_get(None, &[("te", "gzip")])),
        ("CRLF in a value", modified_get(None, &[("a", "b\r\nc: d")])),
        ("LF in a value", modified_get(None, &[("a", "b\nc: d")])),
        ("NUL in a value", modified_get(None, &[("a", "b\0")])),
        ("CRLF in a name", modified_get(None, &[("a: b\r\nc", "d")])),
        ("a colon in a name", modified_get(None, &[("a:b", "c")])),
        ("a space in a name", modified_get(None, &[("a b", "c")])),
        ("an empty name", modified_get(None, &[("", "c")])),
        (
            "a host that differs from the authority",
            modified_get(None, &[("host", "evil")]),
        ),
        (
            "two hosts",
            modified_get(None, &[("host", "localhost"), ("host", "localhost")]),
        ),
        (
            "a user in the authority",
            modified_get(Some((":authority", "u@localhost")), &[]),
        ),
        (
            "content-length without a body",
            modified_get(None, &[("content-length", "5")]),
        ),
        (
            "an invalid content-length",
            modified_get(None, &[("content-length", "+0")]),
        ),
        (
            "two content-lengths",
            modified_get(None, &[("content-length", "0"), ("content-length", "5")]),
        ),
    ] {
        let mut stream = frames::connect(&rig).await;
        let frame = frames::frame(HEADERS, END_HEADERS | END_STREAM, 1, &block);
        stream.write_all(&frame).await.unwrap();
        let outcome = read_outcome(&mut stream).await;
        let is_rejected = ["400", "reset", "goaway", "closed"].contains(&outcome.as_str());
        assert!(is_rejected, "{name}: {outcome}");
    }
    assert_eq!(fake.requests(), 0);
}

#[tokio::test]
async fn unusual_http2_headers_are_forwarded_as_one_request() {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&requests);
    let fake = Fake::start(
        Options::default(),
        script(move |exchange| {
            let headers = exchange.request.headers().clone();
            seen.lock().push((exchange.request.uri().clone(), headers));
            answer(exchange, StatusCode::OK, "{}")
        }),
    )
    .await;
    let rig = Rig::of([fake.url()]).await;
    for block in [
        modified_get(None, &[("te", "trailers")]),
        modified_get(None, &[("cookie", "a=1"), ("cookie", "b=2")]),
        modified_get(None, &[("host", "localhost")]),
        modified_get(Some((":path", "/api/v1/pods#f")), &[]),
    ] {
        let mut stream = frames::connect(&rig).await;
        let frame = frames::frame(HEADERS, END_HEADERS | END_STREAM, 1, &block);
        stream.write_all(&frame).await.unwrap();
        assert_eq!(read_outcome(&mut stream).await, "ok");
    }
    let requests = requests.lock();
    assert_eq!(requests.len(), 4);
    let has_expected_path = |uri: &http::Uri| uri.path_and_query().unwrap() == "/api/v1/pods";
    assert!(
        requests.iter().all(|(uri, _)| has_expected_path(uri)),
        "{requests:?}"
    );
    let (_, with_cookies) = &requests[1];
    assert_eq!(with_cookies.get_all("cookie").iter().count(), 2);
}

/// The headers are valid and may already be forwarded, but the upstream must not see the body end.
#[tokio::test]
async fn a_body_that_contradicts_content_length_never_arrives_complete() {
    let (fake, bodies) = body_reading_upstream().await;
    let rig = Rig::of([fake.url()]).await;
    for (length, sent) in [("5", "four"), ("3", "four"), ("0", "four")] {
        let mut stream = frames::connect(&rig).await;
        let block = modified_get(Some((":method", "POST")), &[("content-length", length)]);
        let mut bytes = frames::frame(HEADERS, END_HEADERS, 1, &block);
        bytes.extend(frames::frame(DATA, END_STREAM, 1, sent.as_bytes()));
        stream.write_all(&bytes).await.unwrap();
        let outcome = read_outcome(&mut stream).await;
        let is_rejected = ["400", "reset", "goaway", "closed"].contains(&outcome.as_str());
        assert!(
            is_rejected,
            "content-length {length}, body {sent:?}:  {outcome}"
        );
    }
    let forwarded = fake.requests();
    until(|| bodies.lock().ended == forwarded).await;
    assert_eq!(bodies.lock().complete, 0);
}
