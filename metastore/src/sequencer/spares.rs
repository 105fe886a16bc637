//! Reuses the payload buffers of completed batches.
//!
//! Under load a payload grows to 512 KiB through several reallocations, and may be freed by another
//! thread, whose frees the allocator is slow to return. The pool keeps one buffer per batch in
//! flight, and drops oversized ones.

use bytes::{Bytes, BytesMut};

use super::batch::BATCH_BYTES;
use super::window::IN_FLIGHT_MAX;
use crate::codec;

/// The pool of buffers.
#[derive(Debug, Default)]
pub(super) struct Spares(Vec<BytesMut>);

impl Spares {
    /// An empty payload.
    pub(super) fn take(&mut self) -> BytesMut {
        codec::payload_in(self.0.pop().unwrap_or_default())
    }

    /// Returns a payload to the pool, unless it is still shared.
    pub(super) fn give(&mut self, payload: Bytes) {
        if self.0.len() < IN_FLIGHT_MAX
            && let Ok(buffer) = payload.try_into_mut()
            && buffer.capacity() <= 2 * BATCH_BYTES
        {
            self.0.push(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unshared_buffer_is_reused() {
        let mut spares = Spares::default();
        let mut payload = spares.take();
        let blank = payload.clone();
        payload.extend_from_slice(&[7; 1000]);
        let began = payload.as_ptr();
        spares.give(payload.freeze());
        let again = spares.take();
        assert_eq!(again, blank);
        assert!(again.capacity() >= 1000);
        assert_eq!(again.as_ptr(), began);
    }

    #[test]
    fn shared_oversized_and_excess_buffers_are_dropped() {
        let mut spares = Spares::default();
        let held = Bytes::from(vec![7; 1000]);
        spares.give(held.clone());
        spares.give(Bytes::from(vec![7; 4 * BATCH_BYTES]));
        assert!(spares.0.is_empty());
        assert_eq!(held, [7; 1000][..]);
        (0..9).for_each(|_| spares.give(Bytes::from(vec![7; 1000])));
        assert_eq!(spares.0.len(), IN_FLIGHT_MAX);
    }
}
