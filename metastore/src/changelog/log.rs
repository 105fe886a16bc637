//! The changes of every uncompacted revision, in revision order.
//!
//! Each batch of the sequencer adds one chunk. Recent chunks form the *ring*, which has a size
//! limit and holds the current and previous records. Older chunks hold only keys, a few hundred
//! each, and readers look up their versions in the index. A chunk is dropped once compaction and
//! the sweep have passed it.
//!
//! Readers hold the lock only to copy a few chunk handles, never while they filter.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;
use tokio::sync::Notify;
use tokio::sync::futures::{Notified, OwnedNotified};

use super::family::{Family, Mask, SLOTS};
use super::packed::{Packed, Unpacked};
use crate::change::{Change, ChangeEvent};
use crate::cold::StoredRecord;
use crate::{Record, Revision};

/// The number of changes merged into one keys-only chunk, which a reader unpacks at once.
const PACKED_CHANGES_MAX: usize = 512;

/// One change, with the family of its key.
#[derive(Clone, Debug)]
pub(crate) struct Stored {
    pub(crate) revision: Revision,
    pub(crate) family: Family,
    pub(crate) content: ChangeContent,
}

/// How much of a change is in memory.
#[derive(Clone, Debug)]
pub(crate) enum ChangeContent {
    /// A put: the new record and the previous version.
    Put(Record, Option<StoredRecord>),
    /// A delete. It is boxed because it is larger and rarer.
    Delete(Box<ChangeEvent>),
    /// Only the key. The versions are in the index.
    Key(Unpacked),
}

// The ring holds about 100,000 of these.
const _: () = assert!(std::mem::size_of::<Stored>() <= 40);

impl Stored {
    pub(crate) fn new(event: ChangeEvent) -> Self {
        let revision = event.change.revision();
        let family = Family::of(event.change.key());
        let content = match event.change {
            Change::Put(record) => ChangeContent::Put(record, event.previous),
            Change::Delete { .. } => ChangeContent::Delete(Box::new(event)),
        };
        Stored {
            revision,
            family,
            content,
        }
    }

    pub(crate) fn key(&self) -> &[u8] {
        match &self.content {
            ChangeContent::Put(record, _) => record.key(),
            ChangeContent::Delete(event) => event.change.key(),
            ChangeContent::Key(key) => key.bytes(),
        }
    }
}

/// The changes of consecutive whole revisions.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(crate) first: Revision,
    pub(crate) last: Revision,
    pub(crate) mask: Mask,
    /// The size of the records, or zero if the chunk has only keys.
    bytes: usize,
    /// In revision order, and in write order within a revision.
    changes: Changes,
}

#[derive(Debug)]
enum Changes {
    Whole(Box<[Stored]>),
    Keys(Packed),
}

impl Chunk {
    /// Builds a chunk from changes in revision order. Returns `None` if there are none.
    pub(crate) fn new(changes: Vec<Stored>) -> Option<Self> {
        let first = changes.first()?.revision;
        let last = changes.last()?.revision;
        Some(Chunk {
            first,
            last,
            mask: changes.iter().fold(0, |mask, c| mask | c.family.mask()),
            bytes: changes
                .iter()
                .map(|change| retained_bytes(&change.content))
                .sum(),
            // This also frees the vector's spare capacity.
            changes: Changes::Whole(changes.into()),
        })
    }

    fn keys_only(first: Revision) -> Self {
        Chunk {
            first,
            last: first,
            mask: 0,
            bytes: 0,
            changes: Changes::Keys(Packed::default()),
        }
    }

    /// Returns the chunk if `count` more keys fit. Otherwise closes it.
    fn with_capacity_for(&mut self, count: usize) -> Option<&mut Self> {
        let Changes::Keys(packed) = &mut self.changes else {
            return None;
        };
        if packed.len() + count <= PACKED_CHANGES_MAX {
            return Some(self);
        }
        packed.close();
        None
    }

    /// Returns the changes from a revision on, unpacking them if necessary.
    pub(crate) fn changes_from(&self, from: Revision) -> Cow<'_, [Stored]> {
        match &self.changes {
            Changes::Whole(changes) => {
                let start = changes.partition_point(|change| change.revision < from);
                Cow::Borrowed(changes.get(start..).unwrap_or_default())
            }
            Changes::Keys(packed) => {
                let mut changes = packed.unpack();
                changes.drain(..changes.partition_point(|(revision, _)| *revision < from));
                let stored = changes.into_iter().map(|(revision, key)| Stored {
                    revision,
                    family: Family::of(key.bytes()),
                    content: ChangeContent::Key(key),
                });
                Cow::Owned(stored.collect())
            }
        }
    }
}

/// The bytes that a change keeps alive. The previous record is shared with an earlier change, but
/// is counted again because that one may be gone.
fn retained_bytes(content: &ChangeContent) -> usize {
    let (change, previous) = match content {
        ChangeContent::Put(record, previous) => (record.encoded().len(), previous),
        ChangeContent::Delete(event) => (
            std::mem::size_of::<ChangeEvent>() + event.change.key().len(),
            &event.previous,
        ),
        ChangeContent::Key(_) => return 0,
    };
    let previous = previous.as_ref().map_or(0, StoredRecord::resident_bytes);
    std::mem::size_of::<Stored>() + change + previous
}

/// Chunks in ascending order, without gaps.
#[derive(Debug, Default)]
struct Chunks {
    /// The older chunks, which hold only keys. The last may still grow.
    keys_only: VecDeque<Arc<Chunk>>,
    whole: VecDeque<Arc<Chunk>>,
    /// The size of the chunks that hold records.
    bytes: usize,
    /// The log has every change from this revision on.
    base: Revision,
}

impl Chunks {
    /// Reduces the ring's oldest chunk to its keys. Returns false if the ring is empty.
    fn pack_oldest(&mut self) -> bool {
        let Some(oldest) = self.whole.pop_front() else {
            return false;
        };
        self.bytes -= oldest.bytes;
        if let Changes::Whole(changes) = &oldest.changes {
            let changes = changes.iter().map(|change| (change.revision, change.key()));
            self.pack(oldest.last, oldest.mask, changes);
        }
        true
    }

    /// Appends complete revisions up to `last` to the keys-only chunks.
    fn pack<'a>(
        &mut self,
        last: Revision,
        mask: Mask,
        changes: impl ExactSizeIterator<Item = (Revision, &'a [u8])>,
    ) {
        // A chunk that a reader holds must not change, so `get_mut` fails and a new one starts.
        let open = self.keys_only.back_mut().and_then(Arc::get_mut);
        let open = open.and_then(|chunk| chunk.with_capacity_for(changes.len()));
        let mut fresh = Chunk::keys_only(last);
        let is_fresh = open.is_none();
        let chunk = open.unwrap_or(&mut fresh);
        if let Changes::Keys(packed) = &mut chunk.changes {
            for (revision, key) in changes {
                chunk.first = chunk.first.min(revision);
                packed.push(revision, key);
            }
        }
        chunk.last = last;
        chunk.mask |= mask;
        if is_fresh {
            self.keys_only.push_back(Arc::new(fresh));
        }
    }

    /// Iterates from the first chunk that ends at or after `from`.
    fn from(&self, from: Revision) -> impl DoubleEndedIterator<Item = &Arc<Chunk>> {
        let start = |chunks: &VecDeque<Arc<Chunk>>| chunks.partition_point(|c| c.last < from);
        let keys_only = self.keys_only.range(start(&self.keys_only)..);
        keys_only.chain(self.whole.range(start(&self.whole)..))
    }
}

/// The change log, with the notifiers that watchers wait on.
#[derive(Debug)]
pub(crate) struct Log {
    chunks: RwLock<Chunks>,
    bytes_max: usize,
    /// Per slot, the newest revision that changed one of its keys. A watcher past it can skip the
    /// log. Set before the revision becomes visible.
    newest: Vec<AtomicU64>,
    /// Per slot, the newest compacted revision that changed one of its keys. A watcher past it has
    /// missed nothing. Set before the compaction becomes visible.
    compacted: Vec<AtomicU64>,
    /// One per slot, and a last one for watchers whose range spans families.
    notifiers: Vec<Arc<Notify>>,
}

impl Log {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Log {
            chunks: RwLock::default(),
            bytes_max,
            newest: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(),
            compacted: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(),
            notifiers: (0..=SLOTS).map(|_| Arc::default()).collect(),
        }
    }

    /// Appends complete revisions as keys only. The ring must be empty.
    pub(crate) fn fill<'a>(
        &self,
        changes: impl ExactSizeIterator<Item = (Revision, &'a [u8])> + Clone,
    ) {
        let Some((last, _key)) = changes.clone().last() else {
            return;
        };
        let slots = changes.clone().map(|(_, key)| Family::of(key).mask());
        let mask = slots.fold(0, |mask, one| mask | one);
        self.note_newest(mask, last);
        self.chunks.write().pack(last, mask, changes);
    }

    fn note_newest(&self, mask: Mask, last: Revision) {
        for slot in slots(mask) {
            if let Some(newest) = self.newest.get(slot) {
                newest.store(last.get(), Ordering::Release);
            }
        }
    }

    /// Appends the changes of the next revisions, before they become visible.
    pub(crate) fn push(&self, chunk: Chunk) {
        self.note_newest(chunk.mask, chunk.last);
        let mut chunks = self.chunks.write();
        chunks.bytes += chunk.bytes;
        chunks.whole.push_back(Arc::new(chunk));
        while chunks.bytes > self.bytes_max && chunks.pack_oldest() {}
    }

    /// Reduces the chunks that end at or before `compact_revision` to their keys.
    pub(crate) fn pack_through(&self, compact_revision: Revision) {
        let mut chunks = self.chunks.write();
        while chunks
            .whole
            .front()
            .is_some_and(|chunk| chunk.last <= compact_revision)
            && chunks.pack_oldest()
        {}
    }

    /// Wakes the watchers of these slots. Call it after the changes have become visible.
    pub(crate) fn notify(&self, mask: Mask) {
        for slot in slots(mask).chain([SLOTS]) {
            if let Some(notifier) = self.notifiers.get(slot) {
                notifier.notify_waiters();
            }
        }
    }

    /// Wakes the watchers of one family, or with `None` those that span families.
    pub(crate) fn notify_family(&self, family: Option<Family>) {
        let slot = family.map_or(SLOTS, Family::slot);
        if let Some(notifier) = self.notifiers.get(slot) {
            notifier.notify_waiters();
        }
    }

    /// Wakes all watchers, when the store stops.
    pub(crate) fn notify_every_watcher(&self) {
        self.notifiers
            .iter()
            .for_each(|notifier| notifier.notify_waiters());
    }

    /// Resolves at the next [`Log::notify`] for the family. `None` matches every family.
    pub(crate) fn notified(&self, family: Option<Family>) -> Option<Notified<'_>> {
        let slot = family.map_or(SLOTS, Family::slot);
        self.notifiers.get(slot).map(|notifier| notifier.notified())
    }

    /// Like [`Log::notified`], for callers that cannot borrow the log.
    pub(crate) fn notified_owned(&self, family: Option<Family>) -> Option<OwnedNotified> {
        let slot = family.map_or(SLOTS, Family::slot);
        self.notifiers
            .get(slot)
            .map(|notifier| Arc::clone(notifier).notified_owned())
    }

    /// Whether the family certainly has no visible change from `next` on.
    pub(crate) fn is_quiet(&self, family: Option<Family>, next: Revision) -> bool {
        let newest = family.and_then(|family| self.newest.get(family.slot()));
        newest.is_some_and(|newest| newest.load(Ordering::Acquire) < next.get())
    }

    /// Whether compaction dropped changes of the family from `next` on. `next` must be below the
    /// compact revision.
    pub(crate) fn is_overtaken(&self, family: Option<Family>, next: Revision) -> bool {
        let compacted = family.and_then(|family| self.compacted.get(family.slot()));
        compacted.is_none_or(|compacted| compacted.load(Ordering::Acquire) >= next.get())
    }

    /// Records which families changed between the old and the new compact revision.
    pub(crate) fn mark_compacted(&self, old: Revision, compact_revision: Revision) {
        let chunks = self.chunks.read();
        let compacted = |mask, revision: Revision| {
            for slot in slots(mask) {
                // Never lower it, even briefly: a watcher would conclude that it missed nothing.
                if let Some(compacted) = self.compacted.get(slot) {
                    compacted.fetch_max(revision.get(), Ordering::AcqRel);
                }
            }
        };
        // Go newest first, and unpack only chunks with a family not seen yet. A chunk's last
        // revision is too coarse: a watcher that saw its family's last change missed nothing.
        let mut seen: Mask = 0;
        for chunk in chunks
            .from(old)
            .rev()
            .filter(|chunk| chunk.first < compact_revision)
        {
            if chunk.mask & !seen == 0 {
                continue;
            }
            let changes = chunk.changes_from(old);
            for change in changes
                .iter()
                .rev()
                .filter(|it| it.revision < compact_revision)
            {
                compacted(change.family.mask() & !seen, change.revision);
                seen |= change.family.mask();
            }
        }
    }

    /// Records that unknown keys changed up to `last`, and that those changes are compacted.
    pub(crate) fn mark_all_compacted(&self, last: Revision) {
        for slot in self.newest.iter().chain(&self.compacted) {
            slot.fetch_max(last.get(), Ordering::AcqRel);
        }
    }

    /// Returns up to `limit` chunks starting at revision `from`, or `None` if it has been dropped.
    pub(crate) fn chunks_from(&self, from: Revision, limit: usize) -> Option<Vec<Arc<Chunk>>> {
        let chunks = self.chunks.read();
        if from < chunks.base {
            return None;
        }
        Some(chunks.from(from).take(limit).cloned().collect())
    }

    /// The oldest revision whose changes are all in the log.
    pub(crate) fn base(&self) -> Revision {
        self.chunks.read().base
    }

    /// Drops the chunks that end before `compact_revision`.
    pub(crate) fn drop_below(&self, compact_revision: Revision) {
        let mut chunks = self.chunks.write();
        chunks.base = chunks.base.max(compact_revision);
        let is_below =
            |chunk: Option<&Arc<Chunk>>| chunk.is_some_and(|c| c.last < compact_revision);
        while is_below(chunks.keys_only.front()) {
            chunks.keys_only.pop_front();
        }
        if !chunks.keys_only.is_empty() {
            return;
        }
        while is_below(chunks.whole.front()) {
            if let Some(chunk) = chunks.whole.pop_front() {
                chunks.bytes -= chunk.bytes;
            }
        }
    }

    /// The size of the records in the ring.
    pub(crate) fn bytes(&self) -> usize {
        self.chunks.read().bytes
    }
}

fn slots(mask: Mask) -> impl Iterator<Item = usize> {
    let mut left = mask;
    std::iter::from_fn(move || {
        let slot = usize::try_from(left.trailing_zeros()).ok()?;
        if slot >= SLOTS {
            return None;
        }
        // Clear the lowest set bit.
        left &= left - 1;
        Some(slot)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LeaseId;

    fn chunk(revision: u64, key: &str) -> Chunk {
        let at = Revision::new(revision);
        let record = Record::new(key.as_bytes(), &[7; 100], at, at, 1, LeaseId::NONE);
        let change = Change::Put(record);
        let previous = None;
        Chunk::new(vec![Stored::new(ChangeEvent { change, previous })]).unwrap()
    }

    #[test]
    fn ring_stays_within_its_limit_and_keeps_older_keys() {
        let log = Log::new(2000);
        for revision in 2..100 {
            log.push(chunk(revision, "/registry/pods/x"));
            assert!(log.bytes() <= 2000);
        }
        let all = log.chunks_from(Revision::new(2), usize::MAX).unwrap();
        let changes = |chunk: &Chunk| chunk.changes_from(Revision::ZERO).into_owned();
        let stored: Vec<Stored> = all.iter().flat_map(|chunk| changes(chunk)).collect();
        assert!(stored.iter().map(|s| s.revision.get()).eq(2..100));
        assert!(stored.iter().all(|s| s.key() == b"/registry/pods/x"));
        assert!(matches!(stored[0].content, ChangeContent::Key(_)));
        assert!(matches!(stored[97].content, ChangeContent::Put(..)));
        assert!(
            all.len() < 20,
            "{} chunks: keys are not gathered",
            all.len()
        );
        log.drop_below(Revision::new(50));
        assert!(log.chunks_from(Revision::new(49), 1).is_none());
        let left = log.chunks_from(Revision::new(50), 1).unwrap();
        assert!(left[0].first <= Revision::new(50) && left[0].last >= Revision::new(50));
        assert_eq!(
            left[0].changes_from(Revision::new(50))[0].revision,
            Revision::new(50)
        );
    }

    #[test]
    fn chunk_held_by_a_reader_does_not_change() {
        let log = Log::new(0);
        log.push(chunk(2, "/registry/pods/a"));
        let read = log.chunks_from(Revision::new(2), 1).unwrap();
        log.push(chunk(3, "/registry/pods/b"));
        assert_eq!(read[0].last, Revision::new(2));
        assert_eq!(read[0].changes_from(Revision::ZERO).len(), 1);
        let all = log.chunks_from(Revision::new(2), 9).unwrap();
        assert_eq!(all.iter().map(|c| c.last.get()).collect::<Vec<_>>(), [2, 3]);
        drop((read, all));
        for revision in 4..4000 {
            log.push(chunk(revision, "/registry/pods/c"));
        }
        let all = log.chunks_from(Revision::new(2), usize::MAX).unwrap();
        let most = PACKED_CHANGES_MAX;
        assert!(all.len() >= 2 && all.len() < 12, "{} chunks", all.len());
        let lengths = all.iter().map(|c| c.changes_from(Revision::ZERO).len());
        assert!(lengths.clone().all(|length| length <= most));
        assert_eq!(lengths.sum::<usize>(), 3998);
    }

    #[test]
    fn unchanged_family_is_reported_quiet() {
        let log = Log::new(2000);
        log.push(chunk(2, "/registry/pods/x"));
        let pods = Some(Family::of(b"/registry/pods/y"));
        let leases = Some(Family::of(b"/registry/leases/y"));
        assert!(!log.is_quiet(pods, Revision::new(2)));
        assert!(log.is_quiet(pods, Revision::new(3)));
        assert!(log.is_quiet(leases, Revision::new(2)));
        assert!(!log.is_quiet(None, Revision::new(2)));
    }

    #[test]
    fn up_to_date_watcher_survives_compaction() {
        let log = Log::new(0);
        let at = Revision::new;
        log.push(chunk(2, "/registry/pods/x"));
        (3..2_000).for_each(|revision| log.push(chunk(revision, "/registry/leases/x")));
        log.mark_compacted(at(1), at(1_500));
        for (key, last) in [("/registry/pods/y", 2), ("/registry/leases/y", 1_499)] {
            let family = Some(Family::of(key.as_bytes()));
            assert!(log.is_overtaken(family, at(last)) && !log.is_overtaken(family, at(last + 1)));
        }
    }

    /// The compact revision rises repeatedly within one chunk while another thread checks.
    #[test]
    fn overtaken_watcher_stays_overtaken_during_compactions() {
        let log = Log::new(0);
        for revision in 2..400 {
            log.push(chunk(revision, "/registry/pods/x"));
        }
        let pods = Some(Family::of(b"/registry/pods/y"));
        let at = Revision::new;
        log.mark_compacted(at(1), at(100));
        let is_over = std::sync::atomic::AtomicBool::new(false);
        let is_ready = std::sync::Barrier::new(2);
        std::thread::scope(|scope| {
            let looking = scope.spawn(|| {
                is_ready.wait();
                let mut looks = 0_u64;
                while !is_over.load(Ordering::Relaxed) {
                    assert!(log.is_overtaken(pods, at(99)), "after {looks} looks");
                    looks += 1;
                }
            });
            is_ready.wait();
            for round in 0..3_000 {
                log.mark_compacted(at(100 + round % 200), at(101 + round % 200));
            }
            is_over.store(true, Ordering::Relaxed);
            looking.join().unwrap();
        });
        assert!(log.is_overtaken(pods, at(299)) && !log.is_overtaken(pods, at(300)));
    }
}
