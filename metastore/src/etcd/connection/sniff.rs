//! Detects HTTP/2 or HTTP/1.1 from a connection's first bytes.

use std::io;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

/// What every HTTP/2 connection begins with.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Reads until the protocol is known, leaving the bytes in `ahead`. Returns `false` if the
/// connection closes first.
pub(super) async fn is_http2<S: AsyncRead + Unpin>(
    io: &mut S,
    ahead: &mut BytesMut,
) -> io::Result<bool> {
    loop {
        let length = ahead.len().min(PREFACE.len());
        if ahead.get(..length) != PREFACE.get(..length) {
            return Ok(false);
        }
        if length == PREFACE.len() {
            return Ok(true);
        }
        if io.read_buf(ahead).await? == 0 {
            return Ok(false);
        }
    }
}

/// A stream that replays the bytes already read.
pub(super) fn rewind<S: AsyncRead + AsyncWrite>(
    ahead: BytesMut,
    stream: S,
) -> impl AsyncRead + AsyncWrite {
    let (reader, writer) = tokio::io::split(stream);
    tokio::io::join(io::Cursor::new(ahead).chain(reader), writer)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn detect(first: &[u8]) -> (bool, BytesMut) {
        let mut ahead = BytesMut::new();
        let mut io = first;
        let is_http2 = is_http2(&mut io, &mut ahead).await.unwrap();
        let mut all = Vec::new();
        rewind(ahead.clone(), io::Cursor::new(io.to_vec()))
            .read_to_end(&mut all)
            .await
            .unwrap();
        assert_eq!(all, first, "nothing is lost");
        (is_http2, ahead)
    }

    #[tokio::test]
    async fn protocol_is_detected_without_losing_bytes() {
        let with_more = [PREFACE, b"\0\0\0\x04"].concat();
        assert!(detect(&with_more).await.0);
        for other in [
            &b"GET /health HTTP/1.1\r\n\r\n"[..],
            b"PRI * HTTP/1.1",
            b"PRI",
            b"",
        ] {
            assert!(!detect(other).await.0, "{other:?}");
        }
    }
}
