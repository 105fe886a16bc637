//! Validates a whole snapshot file and indexes its contents.
//!
//! The SHA-256 is checked first, then every page and row. Values stay in the file and only their
//! offsets are kept, so memory use depends on the number of versions and the size of their keys.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sha2::{Digest as _, Sha256};

use super::bolt::{Entry, ReadError, Tree};
use super::layout::{self, RowKey};
use crate::digest::Digest;
use crate::{Error, LeaseId, Record, Revision};

/// The length of the checksum that follows the tree.
pub(super) const SHA_BYTES: u64 = 32;
/// The size of a file without its checksum is a multiple of this.
const SECTOR_BYTES: u64 = 512;
/// The size of one read.
const PIECE_BYTES: usize = 1 << 20;
/// The number of versions between progress reports.
const REPORT_EVERY: usize = 10_000;

/// Whether the file must end with a valid SHA-256.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HashCheck {
    /// Required. Every snapshot has one.
    #[default]
    Wanted,
    /// Not checked, for a database file copied from an etcd data directory.
    Skipped,
}

/// A snapshot's metadata. The first five fields are those of `etcdutl snapshot status`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The crc32c of all bucket names, keys and values.
    pub hash: u32,
    /// The newest revision.
    pub revision: Revision,
    /// The number of keys that exist at that revision.
    pub total_keys: u64,
    /// The size in bytes, without the checksum.
    pub total_size: u64,
    /// etcd's schema version, or empty if the file has none.
    pub version: String,
    /// The oldest readable revision.
    pub compacted: Revision,
    /// The number of versions, including deletions.
    pub versions: u64,
    /// The number of leases.
    pub leases: u64,
    /// Whether the source server had etcd's user authentication enabled, which Sluice lacks.
    pub has_users: bool,
}

/// A version of a key, with the location of its value in the file.
#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) key: Range<usize>,
    pub(super) at: RowKey,
    value_at: u64,
    value_bytes: usize,
}

/// A validated snapshot file.
#[derive(Debug)]
pub struct Contents {
    path: PathBuf,
    tree: Tree,
    summary: Summary,
    /// All keys, concatenated.
    keys: Vec<u8>,
    /// In revision order.
    pub(super) rows: Vec<Row>,
    /// Indexes into `rows`, sorted by key and then by revision.
    order: Vec<usize>,
    pub(super) leases: BTreeMap<LeaseId, Duration>,
    pub(super) next_lease: i64,
    /// Leases that keys refer to but that the file lacks. etcd can leave such keys.
    pub(super) missing_leases: Vec<LeaseId>,
}

impl Contents {
    /// Reads and validates a file, calling `progress` with the bytes done and the total. Blocks.
    ///
    /// # Errors
    /// `Corrupt` with the first problem and its offset, or `Io`.
    pub fn read(
        path: &Path,
        check: HashCheck,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, Error> {
        let mut scan = Scan {
            path: path.to_owned(),
            next_lease: 1,
            ..Scan::default()
        };
        let tree = scan.all(check, progress);
        let tree = tree.map_err(|read_error| describe(path, read_error))?;
        Ok(scan.done(tree))
    }

    /// The snapshot's metadata.
    #[must_use]
    pub fn summary(&self) -> &Summary {
        &self.summary
    }

    /// Computes the hash that `HashKV` returns for this data. Reads every value, and blocks.
    ///
    /// # Errors
    /// `Io`, or `Corrupt` if the file has changed since it was validated.
    pub fn digest(&self, progress: &mut dyn FnMut(u64, u64)) -> Result<Digest, Error> {
        let mut digest = Digest::default();
        let all = self.rows.len() as u64;
        let mut done = 0;
        for group in self.by_key() {
            let newest = group.last().and_then(|row| self.rows.get(*row));
            if let Some(row) = newest.filter(|row| !row.at.is_deletion) {
                digest.add(&self.record(row)?);
            }
            let before = done / REPORT_EVERY;
            done += group.len();
            if done / REPORT_EVERY > before {
                progress(done as u64, all);
            }
        }
        progress(all, all);
        Ok(digest)
    }

    pub(super) fn key(&self, row: usize) -> &[u8] {
        let row = self.rows.get(row);
        row.and_then(|row| self.keys.get(row.key.clone()))
            .unwrap_or_default()
    }

    /// For each key in order, the indexes of its rows from oldest to newest.
    pub(super) fn by_key(&self) -> impl Iterator<Item = &[usize]> {
        let is_same = |one: &usize, two: &usize| self.key(*one) == self.key(*two);
        self.order.chunk_by(is_same)
    }

    /// Reads the record of a row, which must not be a deletion.
    pub(super) fn record(&self, row: &Row) -> Result<Record, Error> {
        let read = self.tree.read_at(row.value_at, row.value_bytes);
        let value = read.map_err(|error| describe(&self.path, ReadError::Io(error)))?;
        // Re-encode it, so that equal versions have equal bytes whichever server wrote them.
        Record::decode(&value).map_or_else(
            || {
                let what = "a version has changed since the file was scanned";
                let read_error = ReadError::Corrupt(row.value_at, what.to_owned());
                Err(describe(&self.path, read_error))
            },
            |read| Ok(canonical(&read)),
        )
    }
}

/// Re-encodes a record in the store's own encoding.
fn canonical(record: &Record) -> Record {
    Record::new(
        record.key(),
        record.value(),
        record.create_revision(),
        record.mod_revision(),
        record.version(),
        record.lease(),
    )
}

/// Converts a read error into one that names the file.
pub(super) fn describe(path: &Path, read_error: ReadError) -> Error {
    let path = path.display();
    match read_error {
        ReadError::Corrupt(offset, what) => Error::Corrupt {
            reason: format!(
                "snapshot {path} at offset={offset}: {what}; nothing was restored: use another \
                 snapshot, or take a new one"
            ),
        },
        ReadError::Io(source) => Error::Io {
            action: format!("cannot read snapshot {path}"),
            source,
        },
    }
}

/// What a scan of the file has collected so far.
#[derive(Default)]
struct Scan {
    path: PathBuf,
    summary: Summary,
    keys: Vec<u8>,
    rows: Vec<Row>,
    leases: BTreeMap<LeaseId, Duration>,
    next_lease: i64,
    /// Leases that keys refer to.
    referenced_leases: BTreeSet<LeaseId>,
}

impl Scan {
    fn all(
        &mut self,
        check: HashCheck,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Tree, ReadError> {
        let mut file = File::open(&self.path)?;
        let (bytes, hash_matches) = check_sha(&mut file, check, progress)?;
        let mut tree = Tree::open(file, bytes)?;
        if !hash_matches {
            // The SHA-256 cannot locate the corruption, but block checksums can.
            let (offset, what) = match tree.first_bad_block()? {
                Some((offset, bytes)) => (
                    offset,
                    format!("the {bytes} bytes at this offset are corrupt"),
                ),
                None => (
                    bytes,
                    "the file does not match the SHA-256 at its end".to_owned(),
                ),
            };
            return Err(ReadError::Corrupt(offset, what));
        }
        self.summary.total_size = tree.bytes();
        let buckets = tree.buckets()?;
        for wanted in [layout::KEY, layout::META] {
            if !buckets
                .iter()
                .any(|bucket| bucket.name == wanted.as_bytes())
            {
                let what = format!("there is no bucket `{wanted}`; is this a snapshot of an etcd?");
                return Err(ReadError::Corrupt(0, what));
            }
        }
        for bucket in &buckets {
            self.summary.hash = crc32c::crc32c_append(self.summary.hash, &bucket.name);
            let name = String::from_utf8_lossy(&bucket.name).into_owned();
            tree.rows(bucket, &mut |entry| {
                self.summary.hash = crc32c::crc32c_append(self.summary.hash, entry.key);
                self.summary.hash = crc32c::crc32c_append(self.summary.hash, entry.value);
                self.row(&name, &entry)
            })?;
        }
        Ok(tree)
    }

    fn row(&mut self, bucket: &str, entry: &Entry<'_>) -> Result<(), ReadError> {
        let known = match bucket {
            layout::KEY => self.version(entry),
            layout::META => self.meta(entry),
            layout::LEASE => self.lease(entry),
            layout::AUTH => {
                self.summary.has_users |= layout::AUTH_ENABLED == (entry.key, entry.value);
                Ok(())
            }
            _ => Ok(()),
        };
        known.map_err(|what| ReadError::Corrupt(entry.offset, what.to_owned()))
    }

    fn version(&mut self, entry: &Entry<'_>) -> Result<(), &'static str> {
        let at = RowKey::read(entry.key).ok_or("a row of `key` is not named by a revision")?;
        self.summary.revision = self.summary.revision.max(at.revision);
        if entry.value.is_empty() && !at.is_deletion {
            // A restore that raised the revision leaves an empty row to record it.
            return Ok(());
        }
        let record = Record::decode(entry.value).ok_or("a version does not parse")?;
        let revision_matches = at.is_deletion || record.mod_revision() == at.revision;
        if record.key().is_empty() || !revision_matches {
            return Err("a version is not of the revision that names it, or of no key");
        }
        if !at.is_deletion && record.lease().is_some() {
            self.referenced_leases.insert(record.lease());
        }
        let start = self.keys.len();
        self.keys.extend_from_slice(record.key());
        self.rows.push(Row {
            key: start..self.keys.len(),
            at,
            value_at: entry.value_at(),
            value_bytes: entry.value.len(),
        });
        Ok(())
    }

    fn lease(&mut self, entry: &Entry<'_>) -> Result<(), &'static str> {
        let lease = layout::read_lease(entry.key, entry.value);
        let (id, seconds) = lease.ok_or("a lease does not parse")?;
        self.leases.insert(id, Duration::from_secs(seconds));
        Ok(())
    }

    fn meta(&mut self, entry: &Entry<'_>) -> Result<(), &'static str> {
        match entry.key {
            layout::SCHEDULED_COMPACT | layout::FINISHED_COMPACT => {
                let at = RowKey::read(entry.value).ok_or("a compacted revision does not parse")?;
                self.summary.compacted = self.summary.compacted.max(at.revision);
            }
            layout::STORAGE_VERSION => {
                self.summary.version = String::from_utf8_lossy(entry.value).into_owned();
            }
            layout::NEXT_LEASE => {
                let id = entry.value.try_into().map(i64::from_be_bytes);
                self.next_lease = id.map_err(|_| "the next lease id does not parse")?;
            }
            _ => {}
        }
        Ok(())
    }

    fn done(self, tree: Tree) -> Contents {
        let mut summary = self.summary;
        summary.versions = self.rows.len() as u64;
        summary.leases = self.leases.len() as u64;
        // Compaction may have removed every row.
        let least = summary.compacted.max(Revision::FIRST);
        summary.revision = summary.revision.max(least);
        let mut order: Vec<usize> = (0..self.rows.len()).collect();
        let key = |row: &usize| {
            let row = self.rows.get(*row);
            row.and_then(|row| self.keys.get(row.key.clone()))
        };
        // The rows are in revision order, which a stable sort preserves within each key.
        order.sort_by(|one, two| key(one).cmp(&key(two)));
        let is_missing = |id: &LeaseId| !self.leases.contains_key(id);
        let mut contents = Contents {
            missing_leases: self
                .referenced_leases
                .into_iter()
                .filter(is_missing)
                .collect(),
            path: self.path,
            tree,
            summary,
            keys: self.keys,
            rows: self.rows,
            order,
            leases: self.leases,
            next_lease: self.next_lease,
        };
        let is_live = |rows: &&[usize]| {
            let newest = rows.last().and_then(|row| contents.rows.get(*row));
            newest.is_some_and(|row| !row.at.is_deletion)
        };
        contents.summary.total_keys = contents.by_key().filter(is_live).count() as u64;
        contents
    }
}

/// Returns the length before the checksum, and whether the checksum is acceptable.
fn check_sha(
    file: &mut File,
    check: HashCheck,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(u64, bool), ReadError> {
    let length = file.metadata()?.len();
    if length % SECTOR_BYTES != SHA_BYTES {
        if check == HashCheck::Skipped && length.is_multiple_of(SECTOR_BYTES) {
            return Ok((length, true));
        }
        let what = format!(
            "the file is truncated or not a snapshot: {length} bytes are not whole pages followed by a SHA-256 (a database file copied from a data directory needs --skip-hash-check)"
        );
        return Err(ReadError::Corrupt(length, what));
    }
    let bytes = length - SHA_BYTES;
    let mut sha = Sha256::new();
    let mut piece = vec![0; PIECE_BYTES];
    let mut done = 0;
    while done < bytes {
        let wanted = usize::try_from(bytes - done).map_or(PIECE_BYTES, |n| n.min(PIECE_BYTES));
        let piece = piece.get_mut(..wanted).unwrap_or_default();
        file.read_exact(piece)?;
        sha.update(&*piece);
        done += wanted as u64;
        progress(done, bytes);
    }
    let mut stored = [0; 32];
    file.read_exact(&mut stored)?;
    Ok((
        bytes,
        sha.finalize().as_slice() == stored || check == HashCheck::Skipped,
    ))
}
