//! Hands a copy of a response to another task, without ever making its client wait.

use std::io::Read as _;

use bytes::Bytes;
use flate2::read::GzDecoder;
use http::Response;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use sluice_core::body::{Body, BodyObserver};
use tokio::sync::mpsc;

use crate::codec::Encoding;

/// A larger response is not compared. That leaves room for a page of 500 objects of 16 KiB.
pub(super) const BYTES_MAX: usize = 8 << 20;

/// Enough for such a response in frames of 8 KiB, even if the task does not run meanwhile.
const FRAMES_MAX: usize = 1024;

enum Piece {
    Data(Bytes),
    End,
}

pub(super) struct ResponseCopy {
    pieces: mpsc::Receiver<Piece>,
    is_compressed: bool,
    /// Received or decompressed so far.
    bytes: usize,
}

/// `None` unless the response has the feed's encoding.
pub(super) fn attach(response: &mut Response<Body>, encoding: Encoding) -> Option<ResponseCopy> {
    let headers = response.headers();
    (Encoding::of(headers.get(CONTENT_TYPE)?)? == encoding).then_some(())?;
    let is_compressed = headers.contains_key(CONTENT_ENCODING);
    let (sender, pieces) = mpsc::channel(FRAMES_MAX);
    *response.body_mut() = std::mem::take(response.body_mut()).watched(Copying {
        sender: Some(sender),
        bytes: 0,
    });
    Some(ResponseCopy {
        pieces,
        is_compressed,
        bytes: 0,
    })
}

impl ResponseCopy {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The next part of a watch. `None` at its end, and if it is compressed.
    pub(super) async fn next(&mut self) -> Option<Bytes> {
        match self.pieces.recv().await.filter(|_| !self.is_compressed)? {
            Piece::Data(data) => {
                self.bytes += data.len();
                Some(data)
            }
            Piece::End => None,
        }
    }

    /// The whole body, decompressed. `None` if it is incomplete or too large.
    pub(super) async fn collect(&mut self) -> Option<Bytes> {
        let mut body = Vec::new();
        while let Piece::Data(data) = self.pieces.recv().await? {
            body.extend_from_slice(&data);
            self.bytes = body.len();
        }
        if self.is_compressed {
            let inflating = tokio::task::spawn_blocking(move || {
                let mut plain = Vec::new();
                let mut decoder = GzDecoder::new(&*body).take(BYTES_MAX as u64 + 1);
                decoder.read_to_end(&mut plain).map(|_| plain)
            });
            body = inflating.await.ok()?.ok()?;
            self.bytes = body.len();
        }
        (body.len() <= BYTES_MAX).then(|| body.into())
    }
}

struct Copying {
    /// Dropping it before the end tells the task that the copy is incomplete.
    sender: Option<mpsc::Sender<Piece>>,
    bytes: usize,
}

impl BodyObserver for Copying {
    fn inspect_data(&mut self, data: &[u8]) {
        self.bytes += data.len();
        let piece = || Piece::Data(Bytes::copy_from_slice(data));
        self.sender
            .take_if(|sender| self.bytes > BYTES_MAX || sender.try_send(piece()).is_err());
    }

    fn ended(&mut self, whole: bool) {
        if let Some(sender) = self.sender.take().filter(|_| whole) {
            let _ = sender.try_send(Piece::End);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    /// The length of the copy. The client reads first, so it cannot have waited for the task.
    async fn copied(plain_bytes: usize, is_compressed: bool, is_read: bool) -> Option<usize> {
        let mut body = vec![b'x'; plain_bytes];
        let mut response = Response::builder().header(CONTENT_TYPE, "application/json");
        if is_compressed {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(&body).unwrap();
            body = encoder.finish().unwrap();
            response = response.header(CONTENT_ENCODING, "gzip");
        }
        let mut response = response.body(Body::from(body.clone())).unwrap();
        let mut copy = attach(&mut response, Encoding::Json).unwrap();
        let sent = response.into_body();
        if is_read {
            assert!(sent.collect_up_to(usize::MAX).await.unwrap() == body)
        } else {
            drop(sent)
        }
        copy.collect().await.map(|it| it.len())
    }

    #[tokio::test]
    async fn only_a_whole_body_within_the_limit_is_copied() {
        for is_compressed in [false, true] {
            assert_eq!(copied(100, is_compressed, true).await, Some(100));
            assert_eq!(copied(100, is_compressed, false).await, None);
            assert_eq!(copied(BYTES_MAX + 1, is_compressed, true).await, None);
        }
    }
}
