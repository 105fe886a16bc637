//! Prefix compression for the keys in the older part of the change log.
//!
//! The log has an entry for every uncompacted write, so a pointer or two per entry would cost as
//! much as a small value. Instead, a few hundred keys share one buffer. Consecutive writes usually
//! differ in resource and namespace, so each key is compressed against the previous key in its
//! *folder*, the part before the last slash. A reader unpacks the whole buffer.
//!
//! Each change is four varints and a suffix:
//!
//! ```text
//! revision delta | distance to the reference key | shared bytes | suffix length | suffix
//! ```

use std::ops::Range;
use std::sync::Arc;

use crate::Revision;
use crate::varint::{Reader, put_varint};

/// The number of folders whose last key is remembered. Folders that collide share a slot.
const FOLDERS: usize = 256;

/// A compressed sequence of revisions and keys.
#[derive(Debug, Default)]
pub(super) struct Packed {
    bytes: Vec<u8>,
    count: usize,
    last: Revision,
    /// Indexed by the folder's hash. Empty before the first push and after `close`.
    folders: Vec<Newest>,
}

/// A key in a shared buffer of unpacked keys. It is half the size of a `Bytes`.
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
    /// The index of its change.
    index: usize,
    key: Vec<u8>,
}

impl Packed {
    /// Appends a change. Revisions must not decrease.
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
            self.count - newest.index
        };
        put_varint(&mut self.bytes, revision.get() - self.last.get());
        put_varint(&mut self.bytes, back as u64);
        put_varint(&mut self.bytes, shared as u64);
        put_varint(&mut self.bytes, rest.len() as u64);
        self.bytes.extend_from_slice(rest);
        newest.key.truncate(shared);
        newest.key.extend_from_slice(rest);
        newest.index = self.count;
        self.last = revision;
        self.count += 1;
    }

    /// Frees the memory that only `push` needs. The bytes are copied, because the allocator may not
    /// release anything when it shrinks a buffer in place.
    pub(super) fn close(&mut self) {
        self.bytes = self.bytes.as_slice().to_vec();
        self.folders = Vec::new();
    }

    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// Decompresses all changes.
    pub(super) fn unpack(&self) -> Vec<(Revision, Unpacked)> {
        let mut keys = Vec::with_capacity(self.bytes.len() * 2);
        let mut spans = Vec::with_capacity(self.count);
        let mut reader = Reader::new(&self.bytes);
        let mut revision = 0;
        for index in 0..self.count {
            let Some((step, back, shared, rest)) = read_change(&mut reader) else {
                // Only `push` writes these bytes.
                unreachable!("a packed change does not parse");
            };
            revision += step;
            let begin = keys.len();
            let other = index.checked_sub(back).and_then(|index| spans.get(index));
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

/// Hashes a key's folder. With FNV-1a, sequentially numbered names get adjacent slots, whereas a
/// stronger hash would make some collide.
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

fn read_change<'a>(reader: &mut Reader<'a>) -> Option<(u64, usize, usize, &'a [u8])> {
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
        fn packed_changes_round_trip(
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
    fn keys_in_one_folder_take_a_few_bytes() {
        let mut packed = Packed::default();
        for number in 0..512 {
            let key = format!("/registry/pods/ns-07/pod-{number:08}");
            packed.push(Revision::new(1000 + number), key.as_bytes());
        }
        assert!(packed.bytes.len() < 512 * 6, "{} bytes", packed.bytes.len());
    }

    #[test]
    fn interleaved_folders_still_compress() {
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
