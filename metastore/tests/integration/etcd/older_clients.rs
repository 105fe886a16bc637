//! Requests as etcd's clients 3.4 and 3.5.0 encode them, with an `:authority` that is not valid.

use prost::Message as _;
use sluice_metastore::etcd::client::etcdserverpb as pb;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::fixture::*;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let [_, a, b, c] = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&[a, b, c, kind, flags, 0, 0, 0, stream], payload].concat()
}

/// A Huffman-coded HPACK literal that is added to the dynamic table.
fn literal(name_index: u8, value: &str) -> Vec<u8> {
    let mut coded = Vec::new();
    httlib_huffman::encode(value.as_bytes(), &mut coded).unwrap();
    let length = u8::try_from(coded.len()).unwrap();
    [vec![0x40 | name_index, 0x80 | length], coded].concat()
}

/// Sends a Put and waits for the response's body.
async fn put(socket: &mut TcpStream, stream: u8, headers: &[u8]) {
    let request = pb::PutRequest {
        key: text("k"),
        ..Default::default()
    };
    let body = [vec![0; 4], request.encode_length_delimited_to_vec()].concat();
    let frames = [
        frame(HEADERS, 4, stream, headers),
        frame(DATA, 1, stream, &body),
    ];
    socket.write_all(&frames.concat()).await.unwrap();
    loop {
        let mut header = [0; 9];
        socket.read_exact(&mut header).await.unwrap();
        let [_, high, low, kind, .., id] = header;
        let mut payload = vec![0; usize::from(u16::from_be_bytes([high, low]))];
        socket.read_exact(&mut payload).await.unwrap();
        assert!(![3, 7].contains(&kind), "RST_STREAM or GOAWAY: {payload:?}");
        if (kind, id) == (DATA, stream) {
            return;
        }
    }
}

#[tokio::test]
async fn an_invalid_authority_is_ignored() {
    for authority in ["#initially=[127.0.0.1:2379]", "http://127.0.0.1:2379"] {
        let member = Member::start().await;
        let mut socket = TcpStream::connect(member.address).await.unwrap();
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        let start = [preface, frame(SETTINGS, 0, 0, &[])].concat();
        socket.write_all(&start).await.unwrap();
        let literals = [
            vec![0x83, 0x86],
            literal(4, "/etcdserverpb.KV/Put"),
            literal(1, authority),
            literal(31, "application/grpc"),
        ];
        // Then from the dynamic table, and spelled out again as after an eviction.
        let indexed = vec![0x83, 0x86, 0xc0, 0xbf, 0xbe];
        for (stream, headers) in [(1, literals.concat()), (3, indexed), (5, literals.concat())] {
            let done = tokio::time::timeout(TIMEOUT, put(&mut socket, stream, &headers));
            done.await.expect("a response");
        }
        let stored = member.range(get("k")).await.kvs;
        assert_eq!(stored.first().map(|kv| kv.version), Some(3), "{authority}");
    }
}
