//! Collects the keys that each revision changed, during recovery, to rebuild the change log.
//!
//! Finding them in the index afterwards would touch every version again, and dominate startup.
//! Instead the keys are copied into one buffer as they are read, and only that list is sorted. It
//! takes the key plus about 20 bytes per version until it is compacted or the log is built.

use crate::Revision;
use crate::varint::{Reader, put_varint};

/// Changes in the order read: by key from the checkpoint, then in write order from the log.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// Length-prefixed keys.
    keys: Vec<u8>,
    list: Vec<KeyChange>,
}

/// The change of one key at one revision.
#[derive(Debug)]
struct KeyChange {
    revision: Revision,
    /// The offset of the key in [`Changes::keys`].
    key_at: usize,
}

impl Changes {
    pub(super) fn note(&mut self, revision: Revision, key: &[u8]) {
        self.list.push(KeyChange {
            revision,
            key_at: self.keys.len(),
        });
        put_varint(&mut self.keys, key.len() as u64);
        self.keys.extend_from_slice(key);
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        (self.keys.len() + size_of_val(self.list.as_slice())) as u64
    }

    /// Drops the changes below `compact_revision`, and sorts the rest by revision.
    pub(super) fn trim_and_sort(&mut self, compact_revision: Revision) {
        self.list
            .retain(|change| change.revision >= compact_revision);
        // A stable sort keeps the order within each revision.
        self.list.sort_by_key(|change| change.revision);
    }

    /// Calls `sweep` for the key of each change from the `old` compact revision through the `new`
    /// one. The changes must be sorted.
    pub(super) fn compact(&mut self, old: Revision, new: Revision, mut sweep: impl FnMut(&[u8])) {
        let below = |limit| self.list.partition_point(|change| change.revision < limit);
        let end = self.list.partition_point(|change| change.revision <= new);
        for change in self.list.iter().take(end).skip(below(old)) {
            sweep(self.key(change.key_at));
        }
        // Copying only when half can be dropped keeps the cost per change constant.
        if below(new) > self.list.len() / 2 {
            let mut rest = Changes::default();
            for change in self.list.iter().skip(below(new)) {
                rest.note(change.revision, self.key(change.key_at));
            }
            *self = rest;
        }
    }

    /// Each revision with its keys.
    pub(super) fn by_revision(
        &self,
    ) -> impl Iterator<Item = (Revision, impl ExactSizeIterator<Item = &[u8]> + Clone)> {
        let revisions = self.list.chunk_by(|one, two| one.revision == two.revision);
        revisions.map(|group| {
            let revision = group.first().map_or(Revision::ZERO, |first| first.revision);
            (revision, group.iter().map(|change| self.key(change.key_at)))
        })
    }

    fn key(&self, at: usize) -> &[u8] {
        let rest = self.keys.get(at..).unwrap_or_default();
        // Only `note` writes these bytes, so they are valid.
        Reader::new(rest).slice().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_sorted_stably_by_revision() {
        let mut changes = Changes::default();
        let noted = [
            (4, "/a"),
            (2, "/b"),
            (3, "/b"),
            (3, "/c"),
            (5, "/z"),
            (5, "/a"),
        ];
        for (revision, key) in noted {
            changes.note(Revision::new(revision), key.as_bytes());
        }
        changes.trim_and_sort(Revision::new(3));
        let found: Vec<(u64, Vec<&[u8]>)> = changes
            .by_revision()
            .map(|(revision, keys)| (revision.get(), keys.collect()))
            .collect();
        let expected: [(u64, Vec<&[u8]>); 3] = [
            (3, vec![b"/b", b"/c"]),
            (4, vec![b"/a"]),
            (5, vec![b"/z", b"/a"]),
        ];
        assert_eq!(found, expected);
    }
}
