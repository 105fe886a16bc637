//! Accepts the invalid `:authority` that older etcd clients send.
//!
//! Client 3.5.0 sends `#initially=[127.0.0.1:2379]`, and 3.4 sends `http://127.0.0.1:2379` for
//! maintenance calls. etcd ignores the value, and so does this store, but `h2` resets the stream.
//! So the field is renamed to `user-agent` before `h2` sees it. That changes one byte, and since
//! both names are ten bytes long, the two sides' HPACK tables stay the same size.
//!
//! Only a connection whose first request needs this is inspected further. The rename works when
//! `:authority` is the last pseudo-header, as in grpc-go; any other request fails as it would have.

use httlib_huffman::DecoderSpeed;
use http::uri::Authority;

const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
/// The default frame size limit, which this server does not raise.
const FRAME_BYTES_MAX: usize = 16_384;
const HEADERS: u8 = 0x01;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// A literal with incremental indexing (RFC 7541, 6.2.1) named by entry 1 of the static table.
const AUTHORITY: u8 = 0x41;
/// The same, named by entry 58.
const USER_AGENT: u8 = 0x7a;

/// Follows the frames that a client sends.
pub(super) struct AuthorityFilter {
    /// The offset of the next frame in the unread bytes; `None` once inspection is over.
    next_frame: Option<usize>,
    has_renamed: bool,
}

impl AuthorityFilter {
    pub(super) fn new() -> Self {
        AuthorityFilter {
            next_frame: Some(PREFACE_BYTES),
            has_renamed: false,
        }
    }

    /// Whether bytes must still pass through [`AuthorityFilter::release`].
    pub(super) fn is_active(&self) -> bool {
        self.next_frame.is_some()
    }

    /// Fixes `unread` in place and returns how many bytes, up to `limit`, the caller must now
    /// remove from its front and pass on. An incomplete HEADERS frame is held back.
    pub(super) fn release(&mut self, unread: &mut [u8], limit: usize) -> usize {
        while self.inspect_frame(unread).is_some() {}
        let count = unread.len().min(limit);
        let count = self.next_frame.map_or(count, |at| at.min(count));
        self.next_frame = self.next_frame.map(|at| at - count);
        count
    }

    /// Steps over one frame; `None` when more bytes are needed or inspection is over.
    fn inspect_frame(&mut self, unread: &mut [u8]) -> Option<()> {
        let at = self.next_frame?;
        let (header, rest) = unread
            .get_mut(at..)?
            .split_first_chunk_mut::<FRAME_HEADER_BYTES>()?;
        let [high, middle, low, kind, flags, ..] = *header;
        let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        let mut is_needed = length <= FRAME_BYTES_MAX;
        if kind == HEADERS && is_needed {
            self.has_renamed |= rename(rest.get_mut(..length)?, flags).is_some();
            is_needed = self.has_renamed;
        }
        self.next_frame = is_needed.then_some(at + FRAME_HEADER_BYTES + length);
        Some(())
    }
}

/// Renames an invalid `:authority` in the payload of a HEADERS frame; `None` if there is none.
fn rename(payload: &mut [u8], flags: u8) -> Option<()> {
    let skipped = usize::from(flags & PADDED != 0) + 5 * usize::from(flags & PRIORITY != 0);
    let mut rest = payload.get(skipped..)?;
    loop {
        let at = payload.len() - rest.len();
        let first = *rest.first()?;
        let (mask, is_literal) = match first {
            0x80.. => (0x7f, false),     // indexed field
            0x40..0x80 => (0x3f, true),  // literal with indexing
            0x20..0x40 => (0x1f, false), // table size update
            _ => (0x0f, true),           // literal without indexing
        };
        let index = integer(&mut rest, mask)?;
        if !is_literal {
            continue;
        }
        if index == 0 {
            string(&mut rest)?;
        }
        let (value, is_huffman) = string(&mut rest)?;
        if first == AUTHORITY {
            let mut decoded = Vec::new();
            if is_huffman {
                httlib_huffman::decode(value, &mut decoded, DecoderSpeed::OneBit).ok()?;
            }
            Authority::try_from(if is_huffman { &decoded[..] } else { value }).err()?;
            *payload.get_mut(at)? = USER_AGENT;
            return Some(());
        }
    }
}

/// Reads an HPACK integer that starts in the `mask` bits of the first byte.
fn integer(rest: &mut &[u8], mask: u8) -> Option<usize> {
    let first = rest.split_off_first()? & mask;
    let mut value = usize::from(first);
    if first < mask {
        return Some(value);
    }
    // Three more bytes cover any length that fits into a frame.
    for shift in [0, 7, 14] {
        let byte = *rest.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Reads an HPACK string: its bytes, and whether they are Huffman-coded.
fn string<'a>(rest: &mut &'a [u8]) -> Option<(&'a [u8], bool)> {
    let is_huffman = *rest.first()? >= 0x80;
    let length = integer(rest, 0x7f)?;
    Some((rest.split_off(..length)?, is_huffman))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, 4, 0, 0, 0, 1], payload].concat()
    }

    /// `:method`, `:scheme` and `:path`, then a field whose first byte is `name`.
    fn request(name: u8, value: &str) -> Vec<u8> {
        let length = u8::try_from(value.len()).unwrap();
        let start = [0x83, 0x86, 0x44, 2, b'/', AUTHORITY, name, length];
        frame(HEADERS, &[&start, value.as_bytes()].concat())
    }

    fn connection(frames: &[Vec<u8>]) -> Vec<u8> {
        [vec![0; PREFACE_BYTES], frame(4, &[]), frames.concat()].concat()
    }

    /// What comes out when `input` arrives `step` bytes at a time, and what is held back.
    fn filtered(input: &[u8], step: usize) -> (Vec<u8>, Vec<u8>) {
        let mut filter = AuthorityFilter::new();
        let mut out = Vec::new();
        let mut unread = Vec::new();
        for piece in input.chunks(step) {
            unread.extend(piece);
            while let count @ 1.. = filter.release(&mut unread, 7) {
                out.extend(unread.drain(..count));
            }
        }
        (out, unread)
    }

    #[test]
    fn each_invalid_authority_is_renamed_however_the_bytes_arrive() {
        let data = frame(0, &request(AUTHORITY, "#a body is left alone"));
        let stream = |name| {
            let invalid = request(name, "http://a:1");
            connection(&[
                invalid.clone(),
                data.clone(),
                request(AUTHORITY, "a:1"),
                invalid,
            ])
        };
        let input = stream(AUTHORITY);
        for step in 1..=input.len() {
            assert_eq!(filtered(&input, step), (stream(USER_AGENT), vec![]));
        }
    }

    #[test]
    fn inspection_ends_after_a_valid_request_or_an_oversized_frame() {
        let oversized = frame(HEADERS, &[0; FRAME_BYTES_MAX + 1]);
        for first in [request(AUTHORITY, "a:1"), oversized] {
            let input = connection(&[first, request(AUTHORITY, "#")]);
            assert_eq!(filtered(&input, 100), (input, vec![]));
        }
    }

    proptest! {
        #[test]
        fn random_values_change_at_most_the_name(
            value in prop::collection::vec(prop_oneof![Just(0xff), any::<u8>()], 0..100),
            is_bare in any::<bool>(),
        ) {
            let start = [AUTHORITY, 0x80 | u8::try_from(value.len()).unwrap()];
            let payload = if is_bare { value } else { [&start, value.as_slice()].concat() };
            let input = connection(&[frame(HEADERS, &payload)]);
            let (out, held) = filtered(&input, 13);
            prop_assert_eq!((out.len(), held.len()), (input.len(), 0));
            let changed: Vec<_> = input.into_iter().zip(out).filter(|(a, b)| a != b).collect();
            prop_assert!(changed.is_empty() || changed == [(AUTHORITY, USER_AGENT)]);
        }
    }
}
