//! Abusive HTTP/2 frame sequences against the real binary. The gateway's own `front/floods.rs` also
//! tests each frame type in process.

use sluice_e2e::client::Client;
use sluice_e2e::process::eventually;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::neighbour::assert_unaffected;
use crate::rig::{Front, QUICK, TIMEOUT, assert_memory, smoke_or_full};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PRIORITY: u8 = 2;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;

const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// Encodes an HTTP/2 frame.
fn frame(kind: u8, flags: u8, stream: u32, body: &[u8]) -> Vec<u8> {
    let [_, a, b, c] = u32::try_from(body.len()).unwrap().to_be_bytes();
    let mut bytes = vec![a, b, c, kind, flags];
    bytes.extend(stream.to_be_bytes());
    bytes.extend(body);
    bytes
}

/// Request headers as HPACK literals, without indexing.
fn request_headers(method: &str) -> Vec<u8> {
    let fields = [
        (":method", method),
        (":scheme", "https"),
        (":authority", "localhost"),
        (":path", QUICK),
    ];
    let mut block = Vec::new();
    for (name, value) in fields {
        block.push(0);
        for text in [name, value] {
            block.push(u8::try_from(text.len()).unwrap());
            block.extend(text.as_bytes());
        }
    }
    block
}

/// Sends the frames that `next` returns for each stream ID, and waits until the gateway has
/// processed them or closed the connection.
async fn send_frames(user: &Client, mut next: impl FnMut(u32) -> Vec<u8>) {
    let stream = user.connect_tls("h2").await.unwrap();
    let (mut reader, mut writer) = tokio::io::split(stream);
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(frame(SETTINGS, 0, 0, &[]));
    bytes.extend(
        (1..)
            .step_by(2)
            .take(smoke_or_full(10_000, 500_000))
            .flat_map(&mut next),
    );
    // The acknowledgement of this PING shows that all earlier frames were processed.
    bytes.extend(frame(PING, 0, 0, b"the last"));
    let reading = async {
        let mut head = [0; 9];
        while reader.read_exact(&mut head).await.is_ok() {
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            let mut body = vec![0; usize::try_from(length).unwrap()];
            if reader.read_exact(&mut body).await.is_err() || body == b"the last" {
                return;
            }
        }
    };
    let writing = async {
        // The gateway may close the connection during this write.
        let _ = writer.write_all(&bytes).await;
        let _ = writer.flush().await;
    };
    let both = async { tokio::join!(reading, writing) };
    tokio::time::timeout(TIMEOUT, both).await.unwrap();
}

/// Streams are reset right after they open, by the client or through a protocol error. Few of them
/// reach the upstream, and memory does not grow.
#[tokio::test(flavor = "multi_thread")]
async fn rapidly_reset_streams_rarely_reach_the_upstream() {
    let mut front = Front::for_memory_test().await;
    let user = front.site.superuser_client();
    let neighbour = user.http2().await.unwrap();
    type Next = Box<dyn FnMut(u32) -> Vec<u8>>;
    let get = || request_headers("GET");
    let cases: [(&str, Next); 3] = [
        (
            "RST_STREAM",
            Box::new(move |stream| {
                let mut bytes = frame(HEADERS, END_HEADERS | END_STREAM, stream, &get());
                bytes.extend(frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes()));
                bytes
            }),
        ),
        (
            "WINDOW_UPDATE of zero",
            Box::new(|stream| {
                let mut bytes = frame(HEADERS, END_HEADERS, stream, &request_headers("POST"));
                bytes.extend(frame(WINDOW_UPDATE, 0, stream, &[0; 4]));
                bytes
            }),
        ),
        (
            "DATA after END_STREAM",
            Box::new(move |stream| {
                let mut bytes = frame(HEADERS, END_HEADERS | END_STREAM, stream, &get());
                bytes.extend(frame(DATA, 0, stream, b"x"));
                bytes
            }),
        ),
    ];
    for (name, next) in cases {
        let before = upstream_requests(&front);
        let resident = front.resident();
        send_frames(&user, next).await;
        let reached = upstream_requests(&front) - before;
        let grown = front.resident().saturating_sub(resident) >> 20;
        assert!(reached <= smoke_or_full(1_000, 50_000), "{name}: {reached}");
        assert_memory(&format!("{name}: growth in MiB"), grown, 32);
        assert_eq!(neighbour.send("GET", QUICK, "").await.unwrap().status, 200);
    }
    assert_unaffected(&front).await;
}

/// Floods of frames that carry no request, one frame type at a time.
#[tokio::test(flavor = "multi_thread")]
async fn frame_floods_do_not_grow_memory() {
    let mut front = Front::for_memory_test().await;
    let user = front.site.superuser_client();
    assert_eq!(user.once("GET", QUICK, "").await.unwrap().status, 200);
    for (kind, stream, body) in [
        (CONTINUATION, 1, &request_headers("GET")[..]),
        (SETTINGS, 0, &[]),
        (PING, 0, &[0; 8]),
        (DATA, 1, &[]),
        (WINDOW_UPDATE, 0, &[0, 0, 0, 1]),
        (PRIORITY, 1, &[0, 0, 0, 0, 1]),
    ] {
        let before = front.resident();
        let flags = if kind == CONTINUATION { 0 } else { END_HEADERS };
        send_frames(&user, |number| match number {
            1 => frame(HEADERS, flags, 1, &request_headers("POST")),
            _ => frame(kind, 0, stream, body),
        })
        .await;
        let peak = front.gateway.process().unwrap().usage().resident_max;
        assert_memory(
            "peak growth in KiB",
            peak.saturating_sub(before) >> 10,
            8 << 10,
        );
        assert_eq!(user.once("GET", QUICK, "").await.unwrap().status, 200);
    }
}

fn upstream_requests(front: &Front) -> usize {
    let state = &front.upstreams[0].state;
    let writes: usize = state.writes.lock().values().sum();
    front.reads() + writes
}

/// One large header is put in the HPACK table and then referenced 10,000 times per request.
#[tokio::test(flavor = "multi_thread")]
async fn hpack_bomb_is_not_expanded() {
    let mut front = Front::for_memory_test().await;
    let user = front.site.superuser_client();
    let neighbour = user.http2().await.unwrap();
    for _ in 0..50 {
        assert_eq!(neighbour.send("GET", QUICK, "").await.unwrap().status, 200);
    }
    let mut stream = user.connect_tls("h2").await.unwrap();
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(frame(SETTINGS, 0, 0, &[]));
    // A literal with incremental indexing: a one-letter name and a 3,900-byte value. HPACK encodes
    // that length as 127, followed by the remainder in 7-bit groups.
    let mut large = request_headers("GET");
    large.extend([0x40, 1, b'a', 0x7f, 0xbd, 0x1d]);
    large.extend([b'v'; 3900]);
    bytes.extend(frame(HEADERS, END_HEADERS | END_STREAM, 1, &large));
    stream.write_all(&bytes).await.unwrap();
    // Once this request reaches the upstream, the header is in the dynamic table.
    eventually("the large field to arrive", TIMEOUT, || async {
        let reads = front.reads();
        (reads == 51).then_some(()).ok_or_else(|| reads.to_string())
    })
    .await;
    let before = front.resident();
    let mut bytes = Vec::new();
    for number in 1..100 {
        let mut bomb = request_headers("GET");
        // 0xbe references the newest table entry. Expanded, these headers would take 40 MB.
        bomb.extend([0xbe; 10_000]);
        bytes.extend(frame(
            HEADERS,
            END_HEADERS | END_STREAM,
            2 * number + 1,
            &bomb,
        ));
    }
    // The gateway may close the connection during this write.
    let _ = stream.write_all(&bytes).await;
    let mut responses = Vec::new();
    let reading = stream.read_to_end(&mut responses);
    let _ = tokio::time::timeout(TIMEOUT, reading).await.unwrap();
    let grown = front.resident().saturating_sub(before) >> 10;
    assert_memory("growth in KiB", grown, 8 << 10);
    assert!(
        front.reads() <= 60,
        "{} reached the upstream",
        front.reads()
    );
    assert_eq!(neighbour.send("GET", QUICK, "").await.unwrap().status, 200);
}
