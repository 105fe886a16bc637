//! Public items that remain only so that programs written against earlier releases compile.

#![expect(deprecated, reason = "these items refer to each other")]

use bytes::Bytes;
use http_body::Body as HttpBody;

use crate::body::{Body, BodyError};

/// A body that can be told how many bytes its client can take.
#[deprecated(note = "the listener does not pace bodies; use `Body::boxed`")]
pub trait Paced: HttpBody<Data = Bytes, Error = BodyError> + Send + Unpin {
    /// The client can take `room` more bytes.
    fn offer(&mut self, room: u64);
}

impl std::fmt::Debug for dyn Paced {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Paced")
    }
}

impl Body {
    /// Tells a paced body how many bytes its client can take. Other bodies ignore it.
    #[deprecated(note = "the listener does not pace bodies; remove the call")]
    pub fn offer(&mut self, room: u64) {
        match self {
            Body::Paced(paced) => paced.offer(room),
            Body::Watched(watched) => watched.inner.offer(room),
            Body::Empty | Body::Full(_) | Body::Incoming(_) | Body::Boxed(_) => {}
        }
    }
}
