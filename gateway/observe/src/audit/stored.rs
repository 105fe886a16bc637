//! Estimates from a write's response what it has stored in etcd, without parsing it.
//!
//! The response is the stored object, so its length is the estimate. A write that changes nothing
//! stores nothing, and gets the same response as the write before it. A gzip stream ends with the
//! checksum and the length of its content, so it needs no decompression.

use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicU32, Ordering};

use flate2::Crc;
use foldhash::fast::FixedState;
use http::Response;
use http::header::CONTENT_ENCODING;
use sluice_core::cost::may_store;
use sluice_core::request::{RequestInfo, Verb};
use sluice_objects::protobuf::wire::MAGIC;

/// In 256 KiB. An object that has lost its slot to another counts as changed.
const OBJECT_SLOTS: usize = 1 << 16;

/// A built-in object has its resource version within so many bytes. The keys of a custom resource
/// are sorted, so it can be anywhere.
const BUILT_IN_PREFIX: usize = 1024;

/// More than an apiserver stores, in case a response is not what it claims to be.
const OBJECT_BYTES_MAX: u64 = 16 << 20;

/// The checksum of the last response to a write of each object.
pub(super) struct LastWrites(Box<[AtomicU32]>);

impl Default for LastWrites {
    fn default() -> Self {
        LastWrites((0..OBJECT_SLOTS).map(|_| AtomicU32::new(0)).collect())
    }
}

impl LastWrites {
    fn is_repeated(&self, info: &RequestInfo, checksum: u32) -> bool {
        let hash = FixedState::default().hash_one((info.resource(), info.namespace(), info.name()));
        let index = usize::try_from(hash % OBJECT_SLOTS as u64).unwrap_or(0);
        self.0
            .get(index)
            .is_some_and(|slot| slot.swap(checksum, Ordering::Relaxed) == checksum)
    }
}

/// Follows the response to a write. `Recorder::stored_bytes` gives the result.
pub struct StoredMeter {
    length: u64,
    content: Content,
}

enum Content {
    Plain {
        checksum: Crc,
        unchecked: usize,
    },
    /// The last eight bytes, as a little-endian number.
    Gzip {
        trailer: u64,
    },
}

impl StoredMeter {
    /// `None` if the request has stored nothing.
    #[must_use]
    pub fn of<B>(info: &RequestInfo, response: &Response<B>) -> Option<Self> {
        if !may_store(info) || !response.status().is_success() {
            return None;
        }
        let content = match response.headers().get(CONTENT_ENCODING) {
            Some(encoding) if encoding == "gzip" => Content::Gzip { trailer: 0 },
            _ => Content::Plain {
                checksum: Crc::new(),
                unchecked: usize::MAX,
            },
        };
        Some(StoredMeter { length: 0, content })
    }

    /// Takes the next part of the body.
    pub fn push(&mut self, data: &[u8]) {
        match &mut self.content {
            Content::Plain {
                checksum,
                unchecked,
            } => {
                if self.length == 0 && (data.starts_with(MAGIC) || data.starts_with(b"{\"kind\"")) {
                    *unchecked = BUILT_IN_PREFIX;
                }
                let part = data.get(..*unchecked).unwrap_or(data);
                checksum.update(part);
                *unchecked -= part.len();
            }
            Content::Gzip { trailer } => {
                for byte in data.iter().skip(data.len().saturating_sub(8)) {
                    *trailer = *trailer >> 8 | u64::from(*byte) << 56;
                }
            }
        }
        self.length += data.len() as u64;
    }

    pub(super) fn finish(
        self,
        info: &RequestInfo,
        request_bytes: u64,
        is_whole: bool,
        last: &LastWrites,
    ) -> u64 {
        let (length, checksum) = match self.content {
            _ if !is_whole => (self.length.max(request_bytes), None),
            Content::Plain { checksum, .. } => (self.length, Some(checksum.sum())),
            Content::Gzip { trailer } => (trailer >> 32, u32::try_from(trailer & 0xffff_ffff).ok()),
        };
        let checksum = checksum.filter(|_| info.verb() != Verb::Create);
        if checksum.is_some_and(|checksum| last.is_repeated(info, checksum)) {
            0
        } else {
            length.min(OBJECT_BYTES_MAX)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::write::GzEncoder;
    use http::{HeaderMap, Method};

    use super::*;

    #[test]
    fn a_change_stores_the_uncompressed_object_and_a_repeat_nothing() {
        let uri = "/api/v1/namespaces/a/configmaps/b".parse().unwrap();
        let info = RequestInfo::parse(&Method::PATCH, &uri, &HeaderMap::new()).unwrap();
        let data = "x".repeat(5000);
        let built_in =
            format!(r#"{{"kind":"A","metadata":{{"resourceVersion":"?"}},"data":"{data}"}}"#);
        let custom = format!(r#"{{"data":"{data}","metadata":{{"resourceVersion":"?"}}}}"#);
        for (object, encoding) in [
            (&built_in, "identity"),
            (&custom, "identity"),
            (&custom, "gzip"),
        ] {
            let last = LastWrites::default();
            let stored = |(version, chunk)| {
                let mut body = object.replace('?', version).into_bytes();
                if encoding == "gzip" {
                    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
                    encoder.write_all(&body).unwrap();
                    body = encoder.finish().unwrap();
                }
                let response = Response::builder().header(CONTENT_ENCODING, encoding);
                let mut meter = StoredMeter::of(&info, &response.body(()).unwrap()).unwrap();
                body.chunks(chunk).for_each(|part| meter.push(part));
                meter.finish(&info, 20, true, &last)
            };
            let size = object.len() as u64;
            assert_eq!(
                [("1", 7), ("1", 4000), ("2", 100)].map(stored),
                [size, 0, size]
            );
        }
        let conflict = Response::builder().status(409).body(()).unwrap();
        assert!(StoredMeter::of(&info, &conflict).is_none());
    }
}
