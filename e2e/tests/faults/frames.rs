//! HTTP/2 clients that make work without asking for anything, at the real binary.
//! The flood of each kind of frame by itself is in the gateway's own `front/floods.rs`.

use sluice_e2e::client::Client;
use sluice_e2e::process::eventually;
use sluice_e2e::threshold::at_most;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::neighbour::notices_nothing;
use crate::rig::{Front, LIMIT, QUICK, full};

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

/// A frame as it travels.
fn frame(kind: u8, flags: u8, stream: u32, content: &[u8]) -> Vec<u8> {
    let [_, a, b, c] = u32::try_from(content.len()).unwrap().to_be_bytes();
    let mut bytes = vec![a, b, c, kind, flags];
    bytes.extend(stream.to_be_bytes());
    bytes.extend(content);
    bytes
}

/// A request's head, each field spelt out.
fn head(method: &str) -> Vec<u8> {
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

/// Sends what `next` makes for each stream, and waits until the gateway has processed all of it or
/// has closed the connection.
async fn attack(user: &Client, mut next: impl FnMut(u32) -> Vec<u8>) {
    let stream = user.connect_tls("h2").await.unwrap();
    let (mut reader, mut writer) = tokio::io::split(stream);
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(frame(SETTINGS, 0, 0, &[]));
    bytes.extend(
        (1..)
            .step_by(2)
            .take(full(10_000, 500_000))
            .flat_map(&mut next),
    );
    bytes.extend(frame(PING, 0, 0, b"the last"));
    let reading = async {
        let mut head = [0; 9];
        while reader.read_exact(&mut head).await.is_ok() {
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            let mut content = vec![0; usize::try_from(length).unwrap()];
            if reader.read_exact(&mut content).await.is_err() || content == b"the last" {
                return;
            }
        }
    };
    let writing = async {
        // It may be closed while this is being written.
        let _ = writer.write_all(&bytes).await;
        let _ = writer.flush().await;
    };
    let both = async { tokio::join!(reading, writing) };
    tokio::time::timeout(LIMIT, both).await.unwrap();
}

/// Requests that are reset at once, by the client or by what it makes the gateway do: few of them
/// reach the upstream, and they leave no memory behind.
#[tokio::test(flavor = "multi_thread")]
async fn fault_14_rapid_reset() {
    let mut front = Front::weighed().await;
    let user = front.site.user();
    let neighbour = user.http2().await.unwrap();
    type Next = Box<dyn FnMut(u32) -> Vec<u8>>;
    let get = || head("GET");
    let attacks: [(&str, Next); 3] = [
        (
            "taken back",
            Box::new(move |stream| {
                let mut bytes = frame(HEADERS, END_HEADERS | END_STREAM, stream, &get());
                bytes.extend(frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes()));
                bytes
            }),
        ),
        (
            "a window that grows by nothing",
            Box::new(|stream| {
                let mut bytes = frame(HEADERS, END_HEADERS, stream, &head("POST"));
                bytes.extend(frame(WINDOW_UPDATE, 0, stream, &[0; 4]));
                bytes
            }),
        ),
        (
            "content after the end",
            Box::new(move |stream| {
                let mut bytes = frame(HEADERS, END_HEADERS | END_STREAM, stream, &get());
                bytes.extend(frame(DATA, 0, stream, b"x"));
                bytes
            }),
        ),
    ];
    for (name, next) in attacks {
        let (before, resident) = (seen(&front), front.resident());
        attack(&user, next).await;
        let reached = seen(&front) - before;
        let grown = front.resident().saturating_sub(resident) >> 20;
        assert!(reached <= full(1_000, 50_000), "{name}: {reached}");
        at_most(&format!("{name}: growth in MiB"), grown, 32);
        assert_eq!(neighbour.send("GET", QUICK, "").await.unwrap().status, 200);
    }
    notices_nothing(&front).await;
}

/// Frames that ask for nothing, each kind by itself.
#[tokio::test(flavor = "multi_thread")]
async fn fault_15_floods_cost_no_memory() {
    let mut front = Front::weighed().await;
    let user = front.site.user();
    assert_eq!(user.once("GET", QUICK, "").await.unwrap().status, 200);
    for (kind, stream, content) in [
        (CONTINUATION, 1, &head("GET")[..]),
        (SETTINGS, 0, &[]),
        (PING, 0, &[0; 8]),
        (DATA, 1, &[]),
        (WINDOW_UPDATE, 0, &[0, 0, 0, 1]),
        (PRIORITY, 1, &[0, 0, 0, 0, 1]),
    ] {
        let before = front.resident();
        let flags = if kind == CONTINUATION { 0 } else { END_HEADERS };
        attack(&user, |number| match number {
            1 => frame(HEADERS, flags, 1, &head("POST")),
            _ => frame(kind, 0, stream, content),
        })
        .await;
        let most = front.gateway.process().unwrap().usage().resident_max;
        at_most("peak resident bytes", most, before + (8 << 20));
        assert_eq!(user.once("GET", QUICK, "").await.unwrap().status, 200);
    }
}

fn seen(front: &Front) -> usize {
    let told = &front.upstreams[0].told;
    let writes: usize = told.writes.lock().values().sum();
    front.reads() + writes
}

/// One large field, said once and meant ten thousand times: it is never unfolded.
#[tokio::test(flavor = "multi_thread")]
async fn fault_15_header_bomb() {
    let mut front = Front::weighed().await;
    let user = front.site.user();
    let neighbour = user.http2().await.unwrap();
    for _ in 0..50 {
        assert_eq!(neighbour.send("GET", QUICK, "").await.unwrap().status, 200);
    }
    let mut stream = user.connect_tls("h2").await.unwrap();
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(frame(SETTINGS, 0, 0, &[]));
    // To be remembered: a name of one letter and a value of 3,900 bytes, in HPACK's own numbers: 127,
    // and the rest in pieces of seven bits.
    let mut large = head("GET");
    large.extend([0x40, 1, b'a', 0x7f, 0xbd, 0x1d]);
    large.extend([b'v'; 3900]);
    bytes.extend(frame(HEADERS, END_HEADERS | END_STREAM, 1, &large));
    stream.write_all(&bytes).await.unwrap();
    // It was understood: what is meant again below is in the table.
    eventually("the large field to arrive", LIMIT, || async {
        let reads = front.reads();
        (reads == 51).then_some(()).ok_or_else(|| reads.to_string())
    })
    .await;
    let before = front.resident();
    let mut bytes = Vec::new();
    for number in 1..100 {
        let mut bomb = head("GET");
        // The newest entry of the table, again and again: 40 MB if it were spelt out.
        bomb.extend([0xbe; 10_000]);
        bytes.extend(frame(
            HEADERS,
            END_HEADERS | END_STREAM,
            2 * number + 1,
            &bomb,
        ));
    }
    // It may be closed while this is still being written.
    let _ = stream.write_all(&bytes).await;
    let mut answers = Vec::new();
    let reading = stream.read_to_end(&mut answers);
    let _ = tokio::time::timeout(LIMIT, reading).await.unwrap();
    let grown = front.resident().saturating_sub(before) >> 10;
    at_most("growth in KiB", grown, 8 << 10);
    assert!(
        front.reads() <= 60,
        "{} reached the upstream",
        front.reads()
    );
    assert_eq!(neighbour.send("GET", QUICK, "").await.unwrap().status, 200);
}
