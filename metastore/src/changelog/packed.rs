//! Which keys the older revisions changed, in as few bytes as will do.
//!
//! Every change that can still be watched is remembered, which in a store that is seldom compacted
//! is one for each write: a handle or two each would weigh as much as a small value. So the keys of
//! some hundred changes lie in one piece of memory, each as what it has not in common with the last
//! one of its folder: what comes one after the other is mostly of several kinds and namespaces, and
//! what lies in one folder has most of its name in common. Whoever wants one unpacks them all.
//!
//! ```text
//! a change:  revision less the one before | how many changes back the other is | bytes shared with it
//!            | bytes of the rest, each a varint | the rest
//! ```

use std::ops::Range;
use std::sync::Arc;

use crate::Revision;
use crate::varint::{Reader, put_varint};

/// Folders whose last key is known at once, as many as a byte tells apart; two that fall together
/// take turns.
const FOLDERS: usize = 256;

/// Changes with their keys, in the order given.
#[derive(Debug, Default)]
pub(super) struct Packed {
    bytes: Vec<u8>,
    count: usize,
    last: Revision,
    /// By what their folder comes to; none until the first, and when no more come.
    folders: Vec<Newest>,
}

/// A key of those that were unpacked together, in half of what a handle of bytes takes.
#[derive(Clone, Debug)]
pub(crate) struct Unpacked {
    keys: Arc<Vec<u8>>,
    begin: u32,
    end: u32,
}

impl Unpacked {
    pub(crate) fn bytes(&self) -> &[u8] {
        let span = self.begin as usize..self.end as usize;
        self.keys.get(span).unwrap_or_default()
    }
}

/// The newest key of a folder.
#[derive(Clone, Debug, Default)]
struct Newest {
    /// The number of its change.
    place: usize,
    key: Vec<u8>,
}

impl Packed {
    /// Adds a change of the newest revision or a newer one.
    pub(super) fn push(&mut self, revision: Revision, key: &[u8]) {
        if self.folders.is_empty() {
            self.folders.resize(FOLDERS, Newest::default());
        }
        let Some(newest) = self.folders.get_mut(slot_of(key)) else {
            unreachable!("there are {FOLDERS} folders");
        };
        let pairs = newest.key.iter().zip(key);
        let shared = pairs.take_while(|(one, two)| one == two).count();
        let rest = key.get(shared..).unwrap_or_default();
        let back = if shared == 0 {
            0
        } else {
            self.count - newest.place
        };
        put_varint(&mut self.bytes, revision.get() - self.last.get());
        put_varint(&mut self.bytes, back as u64);
        put_varint(&mut self.bytes, shared as u64);
        put_varint(&mut self.bytes, rest.len() as u64);
        self.bytes.extend_from_slice(rest);
        newest.key.truncate(shared);
        newest.key.extend_from_slice(rest);
        newest.place = self.count;
        self.last = revision;
        self.count += 1;
    }

    /// Takes no more, and gives back the room for it; copied, since an allocator shrinks nothing by
    /// half where it lies.
    pub(super) fn close(&mut self) {
        self.bytes = self.bytes.as_slice().to_vec();
        self.folders = Vec::new();
    }

    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// The changes again.
    pub(super) fn unpack(&self) -> Vec<(Revision, Unpacked)> {
        let mut keys = Vec::with_capacity(self.bytes.len() * 2);
        let mut spans = Vec::with_capacity(self.count);
        let mut reader = Reader::new(&self.bytes);
        let mut revision = 0;
        for place in 0..self.count {
            let Some((step, back, shared, rest)) = next(&mut reader) else {
                // It was packed here and nobody has changed it since.
                unreachable!("a packed change does not parse");
            };
            revision += step;
            let begin = keys.len();
            let other = place.checked_sub(back).and_then(|place| spans.get(place));
            let start = other.map_or(0, |(_, span): &(_, Range<usize>)| span.start);
            keys.extend_from_within(start..start + shared);
            keys.extend_from_slice(rest);
            spans.push((Revision::new(revision), begin..keys.len()));
        }
        let keys = Arc::new(keys);
        let parts = spans.into_iter().map(|(at, span)| {
            let offset = |at: usize| u32::try_from(at).expect("some hundred keys are no 4 GiB");
            let part = Unpacked {
                keys: Arc::clone(&keys),
                begin: offset(span.start),
                end: offset(span.end),
            };
            (at, part)
        });
        parts.collect()
    }
}

/// Where the newest key of a key's folder is. By FNV-1a: names that count up fall into places beside
/// each other, where a hash that scatters them has some fall together.
fn slot_of(key: &[u8]) -> usize {
    let end = key.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
    let folder = key.get(..end).unwrap_or_default();
    let mixed = folder
        .iter()
        .fold(0xcbf2_9ce4_8422_2325_u64, |mixed, byte| {
            (mixed ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
        });
    let [slot, ..] = (mixed ^ (mixed >> 32)).to_le_bytes();
    usize::from(slot)
}

fn next<'a>(reader: &mut Reader<'a>) -> Option<(u64, usize, usize, &'a [u8])> {
    let step = reader.varint()?;
    let back = usize::try_from(reader.varint()?).ok()?;
    let shared = usize::try_from(reader.varint()?).ok()?;
    Some((step, back, shared, reader.slice()?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn what_was_packed_comes_back(
            changes in prop::collection::vec((0u64..300, "[ab/]{0,6}|/[a-z]{0,2}/[0-9]{0,9}"), 0..200),
        ) {
            let mut packed = Packed::default();
            let mut revision = 0;
            let mut expected = Vec::new();
            for (step, key) in changes {
                revision += step;
                let at = Revision::new(revision);
                packed.push(at, key.as_bytes());
                expected.push((at, key.into_bytes()));
            }
            prop_assert_eq!(packed.len(), expected.len());
            packed.close();
            let unpacked = packed.unpack().into_iter();
            let unpacked: Vec<_> = unpacked.map(|(at, key)| (at, key.bytes().to_vec())).collect();
            prop_assert_eq!(unpacked, expected);
        }
    }

    #[test]
    fn keys_of_a_kind_take_a_few_bytes() {
        let mut packed = Packed::default();
        for number in 0..512 {
            let key = format!("/registry/pods/ns-07/pod-{number:08}");
            packed.push(Revision::new(1000 + number), key.as_bytes());
        }
        assert!(packed.bytes.len() < 512 * 6, "{} bytes", packed.bytes.len());
    }

    #[test]
    fn keys_of_many_kinds_by_turns_take_hardly_more() {
        let mut packed = Packed::default();
        let kinds = ["pods", "events", "leases", "configmaps"];
        for (number, kind) in (0..512).zip(kinds.into_iter().cycle()) {
            let key = format!("/registry/{kind}/ns-{:02}/{kind}-{number:08}", number % 9);
            packed.push(Revision::new(1000 + number), key.as_bytes());
        }
        assert!(
            packed.bytes.len() < 512 * 11,
            "{} bytes",
            packed.bytes.len()
        );
    }
}
