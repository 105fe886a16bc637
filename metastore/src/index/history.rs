//! The versions of one key, oldest first, as a persistent data structure.
//!
//! This is what remains as the compact revision rises. `a` and `b` are puts, and `x` is a
//! tombstone:
//!
//! ```text
//! revisions          2a 5b 7x 9a
//! compact 4:         2a 5b 7x 9a     2a is still what a read at 4 sees
//! compact 5:            5b 7x 9a
//! compact 7:               7x 9a     a watch from 7 must still see the delete
//! compact 8:                  9a
//! ```
//!
//! A key can be written thousands of times between compactions. Older versions are therefore in
//! shared chunks, and a write copies only the last, partial one.

use std::sync::Arc;

use super::tree::{Keyed, Weigh};
use crate::cold::StoredRecord;
use crate::{Record, Revision};

/// The versions per chunk, and so the most that a write copies.
const CHUNK: usize = 32;

/// A key's state after one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    Put(StoredRecord),
    /// A deletion. The record has only the key and the revision.
    Tombstone(Record),
}

impl Version {
    pub(crate) fn revision(&self) -> Revision {
        match self {
            Version::Put(stored_record) => stored_record.mod_revision(),
            Version::Tombstone(record) => record.mod_revision(),
        }
    }

    pub(crate) fn key(&self) -> &[u8] {
        match self {
            Version::Put(stored_record) => stored_record.key(),
            Version::Tombstone(record) => record.key(),
        }
    }

    pub(crate) fn stored_record(&self) -> Option<&StoredRecord> {
        match self {
            Version::Put(stored_record) => Some(stored_record),
            Version::Tombstone(_) => None,
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.stored_record()
            .map_or(0, |stored_record| stored_record.bytes() as u64)
    }
}

/// All readable versions of a key. There is always at least one.
///
/// Most keys have a single version, which is stored directly in the index leaf.
#[derive(Clone, Debug)]
pub(crate) enum History {
    One(Version),
    Many(Arc<Many>),
}

/// A key's newest version and those before it.
#[derive(Clone, Debug)]
pub(crate) struct Many {
    newest: Version,
    older: Older,
}

/// Ascending; every version here is older than the newest.
#[derive(Clone, Debug, Default)]
struct Older {
    /// Each has [`CHUNK`] versions, except the first, which compaction may have shortened.
    chunks: Arc<Vec<Arc<Vec<Version>>>>,
    tail: Vec<Version>,
}

impl History {
    pub(crate) fn new(first: Version) -> Self {
        History::One(first)
    }

    /// Adds a version newer than all others.
    pub(crate) fn push(&mut self, version: Version) {
        match self {
            History::One(only) => {
                let mut many = Many {
                    newest: version,
                    older: Older::default(),
                };
                many.older.tail.push(only.clone());
                *self = History::Many(Arc::new(many));
            }
            History::Many(many) => {
                let Many { newest, older } = Arc::make_mut(many);
                older.tail.push(std::mem::replace(newest, version));
                if older.tail.len() >= CHUNK {
                    let full = std::mem::take(&mut older.tail);
                    Arc::make_mut(&mut older.chunks).push(Arc::new(full));
                }
            }
        }
    }

    pub(crate) fn newest(&self) -> &Version {
        match self {
            History::One(only) => only,
            History::Many(many) => &many.newest,
        }
    }

    fn older(&self) -> Option<&Older> {
        match self {
            History::One(_) => None,
            History::Many(many) => Some(&many.older),
        }
    }

    /// The key's version now, unless it is deleted.
    pub(crate) fn live(&self) -> Option<&StoredRecord> {
        self.newest().stored_record()
    }

    /// The version a read at `revision` sees.
    pub(crate) fn at(&self, revision: Revision) -> Option<&Version> {
        if self.newest().revision() <= revision {
            return Some(self.newest());
        }
        let older = self.older()?;
        last_up_to(&older.tail, revision).or_else(|| {
            let starts_by =
                |chunk: &Arc<Vec<Version>>| chunk.first().is_some_and(|v| v.revision() <= revision);
            let chunk = older.chunks.partition_point(starts_by).checked_sub(1)?;
            last_up_to(older.chunks.get(chunk)?, revision)
        })
    }

    pub(crate) fn exactly(&self, revision: Revision) -> Option<&Version> {
        self.at(revision).filter(|v| v.revision() == revision)
    }

    /// Oldest to newest.
    pub(crate) fn versions(&self) -> impl Iterator<Item = &Version> {
        let older = self.older();
        let chunks = older.map(|older| older.chunks.as_slice());
        let chunks = chunks.unwrap_or_default().iter().flat_map(|c| c.iter());
        let tail = older.map(|older| older.tail.as_slice()).unwrap_or_default();
        chunks.chain(tail).chain([self.newest()])
    }

    /// The oldest revision that a read or watch from `compact_revision` on can see.
    pub(crate) fn oldest_visible(&self, compact_revision: Revision) -> Revision {
        match self.at(compact_revision) {
            Some(Version::Tombstone(gone)) if gone.mod_revision() < compact_revision => {
                gone.mod_revision().next()
            }
            Some(seen) => seen.revision(),
            None => Revision::ZERO,
        }
    }

    /// Drops the versions that no read at or above `compact_revision` sees. Returns the bytes
    /// freed, and whether the key can be removed from the index.
    pub(crate) fn truncate(&mut self, compact_revision: Revision) -> (u64, bool) {
        let gone = self.oldest_visible(compact_revision);
        let mut freed = 0;
        if let History::Many(many) = self {
            let Many { newest, older } = Arc::make_mut(many);
            freed = older.drop_below(gone);
            if older.tail.is_empty() && older.chunks.is_empty() {
                *self = History::One(newest.clone());
            }
        }
        (freed, self.newest().revision() < gone)
    }

    /// Whether truncating at `compact_revision` would change anything. Checking first avoids
    /// copying tree nodes.
    pub(crate) fn has_obsolete_versions(&self, compact_revision: Revision) -> bool {
        if matches!(self, History::One(Version::Put(_))) {
            // The common case, which needs no access to the record.
            return false;
        }
        let oldest = self.versions().next().unwrap_or(self.newest());
        oldest.revision() < self.oldest_visible(compact_revision)
    }
}

impl Older {
    fn drop_below(&mut self, least: Revision) -> u64 {
        let mut freed = 0;
        let is_old = |version: &Version| version.revision() < least;
        let keeps = |chunk: &Arc<Vec<Version>>| chunk.last().is_none_or(is_old);
        let whole = self.chunks.partition_point(keeps);
        let cuts = self.chunks.get(whole).and_then(|chunk| chunk.first());
        if whole > 0 || cuts.is_some_and(is_old) {
            let chunks = Arc::make_mut(&mut self.chunks);
            for chunk in chunks.drain(..whole) {
                freed += chunk.iter().map(Version::bytes).sum::<u64>();
            }
            if let Some(first) = chunks.first_mut() {
                freed += drain_below(Arc::make_mut(first), least);
            }
        }
        freed + drain_below(&mut self.tail, least)
    }
}

fn drain_below(versions: &mut Vec<Version>, least: Revision) -> u64 {
    let gone = versions.partition_point(|version| version.revision() < least);
    versions.drain(..gone).map(|version| version.bytes()).sum()
}

fn last_up_to(versions: &[Version], revision: Revision) -> Option<&Version> {
    let past = versions.partition_point(|version| version.revision() <= revision);
    versions.get(past.checked_sub(1)?)
}

impl Weigh for History {
    fn weight(&self) -> u64 {
        u64::from(self.live().is_some())
    }

    fn weight_at(&self, at: u64) -> u64 {
        let seen = self.at(Revision::new(at));
        u64::from(seen.is_some_and(|version| version.stored_record().is_some()))
    }

    fn stamp(&self) -> u64 {
        let Some(live) = self.live() else {
            return self.newest().revision().get();
        };
        // An update does not change a count. An imported history may begin after the creation.
        let oldest = self.versions().next().unwrap_or(self.newest());
        live.create_revision().max(oldest.revision()).get()
    }
}

impl Keyed for History {
    fn key(&self) -> &[u8] {
        self.newest().key()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LeaseId;

    fn put(revision: u64) -> Version {
        let at = Revision::new(revision);
        Version::Put(StoredRecord::Whole(Record::new(
            b"k",
            b"v",
            at,
            at,
            1,
            LeaseId::NONE,
        )))
    }

    fn revisions(history: &History) -> Vec<u64> {
        history.versions().map(|v| v.revision().get()).collect()
    }

    #[test]
    fn only_creations_and_deletions_move_the_stamp() {
        let update = |at| {
            let created = Revision::new(2);
            let at = Revision::new(at);
            let record = Record::new(b"k", b"v", created, at, 2, LeaseId::NONE);
            Version::Put(StoredRecord::Whole(record))
        };
        let mut history = History::new(put(2));
        history.push(update(5));
        assert_eq!((history.stamp(), example().stamp()), (2, 9));
        history.push(Version::Tombstone(Record::tombstone(
            b"k",
            Revision::new(7),
        )));
        assert_eq!(history.stamp(), 7);
        let mut imported = History::new(update(5));
        imported.push(update(6));
        assert_eq!(imported.stamp(), 5);
    }

    fn example() -> History {
        let mut history = History::new(put(2));
        history.push(put(5));
        history.push(Version::Tombstone(Record::tombstone(
            b"k",
            Revision::new(7),
        )));
        history.push(put(9));
        history
    }

    #[test]
    fn single_version_history_is_small() {
        // The index leaves hold a million of these.
        assert!(std::mem::size_of::<History>() <= 24);
        assert_eq!(History::new(put(2)).key(), b"k");
    }

    #[test]
    fn truncation_matches_the_documented_example() {
        for (compact_revision, left) in [
            (1, vec![2, 5, 7, 9]),
            (4, vec![2, 5, 7, 9]),
            (5, vec![5, 7, 9]),
            (7, vec![7, 9]),
            (8, vec![9]),
            (20, vec![9]),
        ] {
            let mut history = example();
            let spent = history.has_obsolete_versions(Revision::new(compact_revision));
            let (_, gone) = history.truncate(Revision::new(compact_revision));
            assert_eq!(revisions(&history), left, "at {compact_revision}");
            assert!(!gone);
            assert_eq!(spent, left.len() < 4, "at {compact_revision}");
        }
    }

    /// The leaf size is chosen so that its entries fill an allocator size class.
    #[test]
    fn a_key_takes_two_words_of_its_leaf() {
        assert_eq!(size_of::<History>(), 16);
    }

    #[test]
    fn tombstone_is_dropped_only_below_the_compact_revision() {
        let mut history = History::new(put(2));
        history.push(Version::Tombstone(Record::tombstone(
            b"k",
            Revision::new(7),
        )));
        assert!(!history.truncate(Revision::new(7)).1);
        assert_eq!(revisions(&history), [7]);
        assert!(history.truncate(Revision::new(8)).1);
    }

    #[test]
    fn chunked_history_supports_lookup_and_truncation() {
        let mut history = History::new(put(10));
        for revision in 1..500 {
            history.push(put(10 + revision * 10));
        }
        let shared = history.clone();
        for revision in 0..6000 {
            let expected = (revision >= 10).then(|| (revision / 10 * 10).min(5000));
            let seen = history.at(Revision::new(revision));
            assert_eq!(seen.map(|v| v.revision().get()), expected);
        }
        for compact_revision in [9, 15, 20, 777, 3205, 4999] {
            history.truncate(Revision::new(compact_revision));
            let least = (compact_revision / 10 * 10).max(10);
            let expected: Vec<u64> = (least / 10..=500).map(|n| n * 10).collect();
            assert_eq!(revisions(&history), expected, "at {compact_revision}");
        }
        assert_eq!(shared.versions().count(), 500, "a copy is not reached");
    }
}
