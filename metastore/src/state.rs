//! The whole store at one revision, as a value that is cheap to clone.
//!
//! The sequencer changes the *assigned* state ahead of the log, and readers see a clone of it once
//! its batch is durable. A failed batch is undone by reverting to an earlier clone, so revisions
//! have no gaps. Recovery uses the same methods.
//!
//! It does no I/O and reads no clock. [`crate::txn`] and the sequencer decide whether a write is
//! allowed.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use crate::change::{Change, ChangeEvent};
use crate::codec::{Entry, delete_bytes, payload};
use crate::cold::{Cell, Residence, StoredRecord};
use crate::engine::Location;
use crate::faults::{Fault, injected};
use crate::index::{History, Keyed, Tree, Version, Weigh};
use crate::record::Fields;
use crate::{Error, LeaseId, Record, Revision};

/// The range of lease IDs that the store assigns. It skips past IDs that callers choose in this
/// range. Higher ones are left to callers, so that a large random ID cannot exhaust it.
const ASSIGNED_LEASE_IDS: RangeInclusive<i64> = 1..=i64::MAX / 2;

/// A granted lease. Its deadline is kept elsewhere, in `Expiry`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    /// The granted TTL, which each renewal restores.
    pub(crate) ttl: Duration,
    /// Distinguishes it from earlier leases with the same ID, within this process.
    pub(crate) serial: u64,
}

/// A tree value that has no history, with its key.
#[derive(Clone, Debug)]
pub(crate) struct Plain<T> {
    key: Bytes,
    value: T,
}

impl<T> Keyed for Plain<T> {
    fn key(&self) -> &[u8] {
        &self.key
    }
}

/// An attached key's weight is the size of its delete in the log.
impl Weigh for Plain<()> {
    fn weight(&self) -> u64 {
        delete_bytes(self.key.get(size_of::<LeaseId>()..).unwrap_or_default()) as u64
    }
    fn weight_at(&self, _at: u64) -> u64 {
        self.weight()
    }
    fn stamp(&self) -> u64 {
        0
    }
}

impl Weigh for Plain<Lease> {
    fn weight(&self) -> u64 {
        1
    }
    fn weight_at(&self, _at: u64) -> u64 {
        1
    }
    fn stamp(&self) -> u64 {
        0
    }
}

/// Versions of one key freed per step of the sweep.
const SWEPT_VERSIONS: usize = 64;

/// The position of the sweep of superseded versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SweepMark {
    /// The revision to sweep next.
    pub(crate) revision: Revision,
    /// Changes of that revision already swept: one revision may have touched very many keys.
    pub(crate) done: usize,
}

/// The store's contents at one revision.
#[derive(Clone, Debug)]
pub(crate) struct State {
    /// The last revision in it.
    pub(crate) revision: Revision,
    /// In a replicated store, the number of batches in it.
    pub(crate) position: u64,
    /// The compact revision: the oldest that can still be read.
    pub(crate) compact_revision: Revision,
    /// Where the sweep continues.
    pub(crate) swept: SweepMark,
    /// Keys to their versions.
    pub(crate) index: Tree<History>,
    /// Lease ids, big-endian, to leases.
    leases: Tree<Plain<Lease>>,
    /// The attached keys, as the big-endian lease ID followed by the key.
    attached: Tree<Plain<()>>,
    /// The next lease ID to assign. It exceeds every ID granted in the range, so that none is
    /// reused.
    pub(crate) next_lease: i64,
    /// The number of leases granted or recovered, for their serial numbers.
    grants: u64,
    /// Bytes of all versions held.
    pub(crate) bytes: u64,
    /// The memory accounting, if there is a memory limit.
    pub(crate) residence: Option<Arc<Residence>>,
}

impl State {
    #[cfg(test)]
    pub(crate) fn new() -> Self {
        Self::with(None)
    }

    /// An empty state, with memory accounting if `residence` is set.
    pub(crate) fn with(residence: Option<Arc<Residence>>) -> Self {
        State {
            residence,
            revision: Revision::FIRST,
            position: 0,
            compact_revision: Revision::ZERO,
            swept: SweepMark::default(),
            index: Tree::new(),
            leases: Tree::new(),
            attached: Tree::new(),
            next_lease: 1,
            grants: 0,
            bytes: 0,
        }
    }

    /// The key's version now.
    pub(crate) fn live(&self, key: &[u8]) -> Option<&StoredRecord> {
        self.index.get(key)?.live()
    }

    /// Writes the record that `make` builds from the current version. Returns the new and the
    /// previous version.
    pub(crate) fn put(
        &mut self,
        key: &[u8],
        make: impl FnOnce(Option<&StoredRecord>) -> Record,
    ) -> (StoredRecord, Option<StoredRecord>) {
        let residence = self.residence.clone();
        self.put_stored(key, |previous| {
            let record = make(previous);
            match residence {
                None => StoredRecord::Whole(record),
                Some(residence) => StoredRecord::Cell(Cell::whole(record, &residence)),
            }
        })
    }

    fn put_stored(
        &mut self,
        key: &[u8],
        make: impl FnOnce(Option<&StoredRecord>) -> StoredRecord,
    ) -> (StoredRecord, Option<StoredRecord>) {
        let make = |previous: Option<&StoredRecord>| Version::Put(make(previous));
        let (version, previous) = self.push(key, make);
        let Version::Put(stored_record) = version else {
            unreachable!("a put makes a put");
        };
        let held = previous.as_ref().map_or(LeaseId::NONE, StoredRecord::lease);
        if held != stored_record.lease() {
            if !injected(Fault::PutDoesNotDetach) {
                self.detach(held, key);
            }
            self.attach(stored_record.lease(), key);
        }
        (stored_record, previous)
    }

    pub(crate) fn attach(&mut self, lease: LeaseId, key: &[u8]) {
        if lease.is_some() {
            let path = lease_path(lease, key);
            self.attached.upsert(&path, |present| match present {
                Some(_) => None,
                None => Some(Plain {
                    key: path.clone(),
                    value: (),
                }),
            });
        }
    }

    /// Deletes a key at a revision, and returns its last version. Does nothing if it does not
    /// exist.
    pub(crate) fn delete(&mut self, key: &[u8], revision: Revision) -> Option<StoredRecord> {
        self.live(key)?;
        let gone = Record::tombstone(key, revision);
        let (_, previous) = self.push(key, |_| Version::Tombstone(gone));
        let previous = previous?;
        self.detach(previous.lease(), key);
        Some(previous)
    }

    fn push(
        &mut self,
        key: &[u8],
        make: impl FnOnce(Option<&StoredRecord>) -> Version,
    ) -> (Version, Option<StoredRecord>) {
        let mut pushed = None;
        let mut previous = None;
        self.index.upsert(key, |present| match present {
            Some(history) => {
                previous = history.live().cloned();
                let version = make(previous.as_ref());
                pushed = Some(version.clone());
                history.push(version);
                None
            }
            None => {
                let version = make(None);
                pushed = Some(version.clone());
                Some(History::new(version))
            }
        });
        let version = pushed.expect("an upsert calls its closure exactly once");
        self.bytes += version.bytes();
        (version, previous)
    }

    fn detach(&mut self, lease: LeaseId, key: &[u8]) {
        if lease.is_some() {
            self.attached.remove(&lease_path(lease, key));
        }
    }

    pub(crate) fn lease(&self, id: LeaseId) -> Option<Lease> {
        self.leases
            .get(&id.0.to_be_bytes())
            .map(|found| found.value)
    }

    pub(crate) fn leases(&self) -> impl Iterator<Item = (LeaseId, Lease)> {
        self.leases.iter().filter_map(|(key, found)| {
            let bytes = <[u8; 8]>::try_from(key).ok()?;
            Some((LeaseId(i64::from_be_bytes(bytes)), found.value))
        })
    }

    pub(crate) fn lease_ids(&self) -> Vec<LeaseId> {
        self.leases().map(|(id, _)| id).collect()
    }

    /// Estimates the size of a checkpoint, with a sixteenth for framing, tombstones and leases.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        self.bytes + self.bytes / 16
    }

    pub(crate) fn lease_count(&self) -> u64 {
        self.leases.count(b"", None, u64::MAX)
    }

    /// The keys attached to a lease, in order.
    pub(crate) fn lease_keys(&self, id: LeaseId) -> Vec<Bytes> {
        let start = id.0.to_be_bytes();
        let walk = self.attached.range(&start, None, u64::MAX);
        walk.take_while(|(path, _)| path.starts_with(&start))
            .filter_map(|(path, _)| path.get(start.len()..))
            .map(Bytes::copy_from_slice)
            .collect()
    }

    /// The bytes that revoking a lease would write.
    pub(crate) fn lease_bytes(&self, id: LeaseId) -> usize {
        let next = id.0.cast_unsigned().checked_add(1).map(u64::to_be_bytes);
        let end = next.as_ref().map(<[u8; 8]>::as_slice);
        let bytes = self.attached.count(&id.0.to_be_bytes(), end, u64::MAX);
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// Chooses an ID for a new lease.
    pub(crate) fn choose_lease(&self) -> LeaseId {
        let mut id = self.next_lease;
        // If a caller has exhausted the range, fall back to any unused ID.
        while self.lease(LeaseId(id)).is_some() || !ASSIGNED_LEASE_IDS.contains(&id) {
            id = if ASSIGNED_LEASE_IDS.contains(&id) {
                id + 1
            } else {
                1
            };
        }
        LeaseId(id)
    }

    pub(crate) fn grant(&mut self, id: LeaseId, ttl: Duration) {
        if ASSIGNED_LEASE_IDS.contains(&id.0) {
            self.next_lease = self.next_lease.max(id.0 + 1);
        }
        let path = Bytes::copy_from_slice(&id.0.to_be_bytes());
        self.grants += 1;
        let serial = self.grants;
        let lease = Plain {
            key: path.clone(),
            value: Lease { ttl, serial },
        };
        self.leases.upsert(&path, |present| match present {
            Some(held) => {
                *held = lease;
                None
            }
            None => Some(lease),
        });
    }

    /// Forgets a lease whose keys are deleted already.
    pub(crate) fn forget_lease(&mut self, id: LeaseId) {
        self.leases.remove(&id.0.to_be_bytes());
    }

    /// Raises the compact revision. It never decreases.
    pub(crate) fn raise_compact_revision(&mut self, at: Revision) {
        self.compact_revision = self.compact_revision.max(at);
    }

    /// Like [`State::sweep_key`], but frees a limited number of versions. The sweep visits the key
    /// once per change, so later visits free the rest.
    pub(crate) fn sweep_oldest(&mut self, key: &[u8], compact_revision: Revision) {
        let history = self.index.get(key);
        let beyond = history.and_then(|history| history.versions().nth(SWEPT_VERSIONS));
        let until = beyond.map_or(compact_revision, |version| {
            compact_revision.min(version.revision())
        });
        self.sweep_key(key, until);
    }

    /// Frees the versions of a key that no read at or above `compact_revision` can see.
    pub(crate) fn sweep_key(&mut self, key: &[u8], compact_revision: Revision) {
        if !self
            .index
            .get(key)
            .is_some_and(|history| history.has_obsolete_versions(compact_revision))
        {
            return;
        }
        let mut freed = 0;
        let mut is_empty = false;
        self.index.upsert(key, |present| {
            if let Some(history) = present {
                (freed, is_empty) = history.truncate(compact_revision);
            }
            None
        });
        self.bytes = self.bytes.saturating_sub(freed);
        if is_empty {
            self.index.remove(key);
        }
    }

    /// Replays one log entry, and returns whether it changed a key. Writes up to `seen`, the
    /// checkpoint's revision, are skipped. `place` is the record's location on disk.
    ///
    /// # Errors
    /// `Corrupt` if a write is out of sequence.
    pub(crate) fn replay(
        &mut self,
        entry: Entry<'_>,
        place: Option<Location>,
        seen: Revision,
    ) -> Result<bool, Error> {
        match entry {
            Entry::Put(fields) if fields.mod_revision > seen => {
                self.step_to(fields.mod_revision)?;
                self.set(&fields, place);
                return Ok(true);
            }
            Entry::Delete { key, revision } if revision > seen => {
                self.step_to(revision)?;
                return Ok(self.delete(key, revision).is_some());
            }
            Entry::Put(_) | Entry::Delete { .. } => {}
            Entry::Grant { id, ttl } => self.grant(id, ttl),
            Entry::Revoke(id) => self.forget_lease(id),
            Entry::CompactRevision(at) => self.raise_compact_revision(at),
            Entry::Mark { .. } | Entry::Order { .. } => {
                return Err(Error::Corrupt {
                    reason: "a checkpoint's entry inside the log; restore from a backup".to_owned(),
                });
            }
        }
        Ok(false)
    }

    /// Writes a recovered version.
    pub(crate) fn set(&mut self, fields: &Fields<'_>, place: Option<Location>) {
        let stored_record = self.keep(fields, place);
        self.put_stored(fields.key, |_| stored_record);
    }

    /// Builds the index's form of a record. With a memory limit, one that is on disk starts out
    /// evicted.
    pub(crate) fn keep(&self, fields: &Fields<'_>, place: Option<Location>) -> StoredRecord {
        match (&self.residence, place) {
            (None, _) => StoredRecord::Whole(Record::of(fields)),
            (Some(residence), None) => {
                StoredRecord::Cell(Cell::whole(Record::of(fields), residence))
            }
            (Some(residence), Some(place)) => {
                StoredRecord::Cell(Cell::cold(fields, place, residence))
            }
        }
    }

    pub(crate) fn step_to(&mut self, revision: Revision) -> Result<(), Error> {
        if revision != self.revision && revision != self.revision.next() {
            return Err(Error::Corrupt {
                reason: format!(
                    "revision {revision} follows {} in the log; restore from a backup",
                    self.revision
                ),
            });
        }
        self.revision = revision;
        Ok(())
    }

    /// Loads one entry of a checkpoint that is not a version of a key.
    pub(crate) fn load(&mut self, entry: Entry<'_>) {
        match entry {
            // `sorted` loads these.
            Entry::Put(_) | Entry::Delete { .. } => {}
            Entry::Grant { id, ttl } => self.grant(id, ttl),
            Entry::Revoke(id) => self.forget_lease(id),
            Entry::CompactRevision(at) => self.raise_compact_revision(at),
            Entry::Mark {
                revision,
                next_lease,
            } => {
                self.revision = revision;
                self.next_lease = self.next_lease.max(next_lease);
            }
            // Orders belong to the change log.
            Entry::Order { .. } => {}
        }
    }

    /// The first chunk of a checkpoint: everything except the keys.
    pub(crate) fn checkpoint_header(&self) -> BytesMut {
        let mut out = payload(0);
        let mark = Entry::Mark {
            revision: self.revision,
            next_lease: self.next_lease,
        };
        mark.encode(&mut out);
        Entry::CompactRevision(self.compact_revision).encode(&mut out);
        for (id, Lease { ttl, .. }) in self.leases() {
            Entry::Grant { id, ttl }.encode(&mut out);
        }
        out
    }
}

fn lease_path(lease: LeaseId, key: &[u8]) -> Bytes {
    let mut path = BytesMut::with_capacity(8 + key.len());
    path.put_slice(&lease.0.to_be_bytes());
    path.put_slice(key);
    path.freeze()
}

/// Whether an event is a put, which a full disk rejects.
pub(crate) fn is_put(event: &ChangeEvent) -> bool {
    matches!(event.change, Change::Put(_))
}
