//! A version of a key as the index stores it, with a value that may be evicted to disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crc32c::crc32c;
use parking_lot::Mutex;

use super::Residence;
use crate::engine::Location;
use crate::record::Fields;
use crate::{LeaseId, Record, Revision};

/// A version in the index.
#[derive(Clone, Debug)]
pub(crate) enum StoredRecord {
    /// Always in memory. A store without a memory limit has only these.
    Whole(Record),
    /// The value can be evicted.
    Cell(Arc<Cell>),
}

/// A version whose encoded record may be only on disk.
///
/// Invariant: `whole` or `place` is set, and `crc` is the record's checksum while `whole` is unset.
#[derive(Debug)]
pub(crate) struct Cell {
    key: Box<[u8]>,
    create_revision: Revision,
    mod_revision: Revision,
    version: u64,
    lease: LeaseId,
    bytes: u32,
    /// Whether it was read since the last eviction pass.
    is_touched: AtomicBool,
    body: Mutex<Body>,
    residence: Arc<Residence>,
}

#[derive(Debug)]
struct Body {
    whole: Option<Record>,
    place: Option<Location>,
    crc: u32,
}

/// The location, length and checksum of an evicted record.
pub(super) struct DiskRecord {
    pub(super) place: Location,
    pub(super) bytes: usize,
    pub(super) crc: u32,
}

impl StoredRecord {
    pub(crate) fn key(&self) -> &[u8] {
        match self {
            StoredRecord::Whole(record) => record.key(),
            StoredRecord::Cell(cell) => &cell.key,
        }
    }

    pub(crate) fn create_revision(&self) -> Revision {
        match self {
            StoredRecord::Whole(record) => record.create_revision(),
            StoredRecord::Cell(cell) => cell.create_revision,
        }
    }

    pub(crate) fn mod_revision(&self) -> Revision {
        match self {
            StoredRecord::Whole(record) => record.mod_revision(),
            StoredRecord::Cell(cell) => cell.mod_revision,
        }
    }

    pub(crate) fn version(&self) -> u64 {
        match self {
            StoredRecord::Whole(record) => record.version(),
            StoredRecord::Cell(cell) => cell.version,
        }
    }

    pub(crate) fn lease(&self) -> LeaseId {
        match self {
            StoredRecord::Whole(record) => record.lease(),
            StoredRecord::Cell(cell) => cell.lease,
        }
    }

    /// The length of the encoded record.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            StoredRecord::Whole(record) => record.encoded().len(),
            StoredRecord::Cell(cell) => cell.bytes as usize,
        }
    }

    /// Returns the record if it is in memory, and marks it as recently read.
    pub(crate) fn resident(&self) -> Option<Record> {
        match self {
            StoredRecord::Whole(record) => Some(record.clone()),
            StoredRecord::Cell(cell) => cell.resident(),
        }
    }

    /// The bytes of the record that are in memory now.
    pub(crate) fn resident_bytes(&self) -> usize {
        match self {
            StoredRecord::Whole(record) => record.encoded().len(),
            StoredRecord::Cell(cell) if cell.body.lock().whole.is_some() => cell.bytes as usize,
            StoredRecord::Cell(_) => 0,
        }
    }

    /// Sets where the record is stored on disk.
    pub(crate) fn move_to(&self, place: Location) {
        if let StoredRecord::Cell(cell) = self {
            cell.move_to(place);
        }
    }

    /// The record without its value.
    pub(crate) fn bare(&self) -> Record {
        Record::new(
            self.key(),
            b"",
            self.create_revision(),
            self.mod_revision(),
            self.version(),
            self.lease(),
        )
    }
}

/// Compares the metadata, and also the records if both are in memory.
impl PartialEq for StoredRecord {
    fn eq(&self, other: &Self) -> bool {
        let numbers = |stored_record: &StoredRecord| {
            let revisions = (
                stored_record.create_revision(),
                stored_record.mod_revision(),
            );
            (
                revisions,
                stored_record.version(),
                stored_record.lease(),
                stored_record.bytes(),
            )
        };
        let bytes = (self.resident(), other.resident());
        let differ = matches!(bytes, (Some(one), Some(two)) if one != two);
        numbers(self) == numbers(other) && !differ
    }
}

impl Eq for StoredRecord {}

impl Cell {
    pub(crate) fn whole(record: Record, residence: &Arc<Residence>) -> Arc<Self> {
        residence.add(record.encoded().len());
        let body = Body {
            whole: Some(record.clone()),
            place: None,
            crc: 0,
        };
        // Every record was encoded here or validated when it was decoded.
        let fields = Fields::of(record.encoded()).expect("a record is well formed");
        Self::of(&fields, body, residence)
    }

    /// Creates an evicted cell for a record that has just been read from `place`.
    pub(crate) fn cold(
        fields: &Fields<'_>,
        place: Location,
        residence: &Arc<Residence>,
    ) -> Arc<Self> {
        let body = Body {
            whole: None,
            place: Some(place),
            crc: crc32c(fields.encoded),
        };
        Self::of(fields, body, residence)
    }

    fn of(fields: &Fields<'_>, body: Body, residence: &Arc<Residence>) -> Arc<Self> {
        residence.cells.fetch_add(1, Ordering::Relaxed);
        Arc::new(Cell {
            key: fields.key.into(),
            create_revision: fields.create_revision,
            mod_revision: fields.mod_revision,
            version: fields.version,
            lease: fields.lease,
            // The engine's batch size limit is far below `u32::MAX`.
            bytes: u32::try_from(fields.encoded.len()).unwrap_or(u32::MAX),
            is_touched: AtomicBool::new(false),
            body: Mutex::new(body),
            residence: Arc::clone(residence),
        })
    }

    pub(super) fn loads(&self) -> &AtomicU64 {
        &self.residence.loaded
    }

    fn resident(&self) -> Option<Record> {
        let whole = self.body.lock().whole.clone()?;
        self.is_touched.store(true, Ordering::Relaxed);
        Some(whole)
    }

    fn move_to(&self, place: Location) {
        let old = self.body.lock().place.replace(place);
        // Dropping the last reference closes a file, so do it outside the lock.
        drop(old);
    }

    /// Returns the record if it is in memory, and otherwise its location.
    pub(super) fn record_or_location(&self) -> Result<Record, Option<DiskRecord>> {
        let body = self.body.lock();
        if let Some(whole) = &body.whole {
            return Ok(whole.clone());
        }
        Err(body.place.clone().map(|place| DiskRecord {
            place,
            bytes: self.bytes as usize,
            crc: body.crc,
        }))
    }

    /// Caches a record that was read from disk.
    pub(super) fn cache(&self, record: &Record) {
        let mut body = self.body.lock();
        if body.whole.is_none() {
            body.whole = Some(record.clone());
            self.residence.add(self.bytes as usize);
        }
        drop(body);
        self.is_touched.store(true, Ordering::Relaxed);
    }

    /// Evicts the record and returns the bytes freed. Does nothing if it was read since the last
    /// pass, is still referenced elsewhere, or is not on disk yet.
    pub(crate) fn evict(&self) -> usize {
        let mut body = self.body.lock();
        let is_evictable = body.place.is_some() && body.whole.as_ref().is_some_and(Record::is_sole);
        if !is_evictable || self.is_touched.swap(false, Ordering::Relaxed) {
            return 0;
        }
        let Some(whole) = body.whole.take() else {
            return 0;
        };
        body.crc = crc32c(whole.encoded());
        drop(body);
        self.residence.take(self.bytes as usize);
        self.bytes as usize
    }
}

impl Drop for Cell {
    fn drop(&mut self) {
        self.residence.cells.fetch_sub(1, Ordering::Relaxed);
        if self.body.get_mut().whole.is_some() {
            self.residence.take(self.bytes as usize);
        }
    }
}

/// Decodes a record read from disk, and verifies that it is the cell's.
pub(super) fn parse(cell: &Cell, on_disk: &DiskRecord, bytes: &[u8]) -> Option<Record> {
    if crc32c(bytes) != on_disk.crc {
        return None;
    }
    let record = Record::decode(bytes)?;
    (record.mod_revision() == cell.mod_revision).then_some(record)
}
