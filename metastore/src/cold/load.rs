//! Loads evicted values, merging adjacent ones into one read.
//!
//! A checkpoint stores versions in key order, so the values of a list are mostly adjacent. These
//! functions block, and must not run on an async runtime's thread.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::cell::{DiskRecord, parse};
use super::{Cell, StoredRecord};
use crate::{Error, Record};

/// The limit for one read. Beyond it, the copy costs more than another system call.
const READ_BYTES: u64 = 1 << 20;
/// The largest gap between two values that one read spans.
const GAP_BYTES: u64 = 4096;

/// Returns the records of `versions`, in order. With `should_cache`, loaded records stay in memory.
/// That suits single keys, whereas a scan would evict the hot values.
///
/// # Errors
/// `Corrupt` if the data on disk has changed, or `Io`.
pub(crate) fn load(versions: &[StoredRecord], should_cache: bool) -> Result<Vec<Record>, Error> {
    let mut found: Vec<Option<Record>> = Vec::with_capacity(versions.len());
    let mut cold = Vec::new();
    for (at, stored_record) in versions.iter().enumerate() {
        let cell = match stored_record {
            StoredRecord::Whole(record) => {
                found.push(Some(record.clone()));
                continue;
            }
            StoredRecord::Cell(cell) => cell,
        };
        match cell.record_or_location() {
            Ok(record) => found.push(Some(record)),
            Err(on_disk) => {
                let on_disk = on_disk.ok_or_else(|| Error::Corrupt {
                    reason: "a value is neither in memory nor on the disk; restart the store"
                        .to_owned(),
                })?;
                cold.push(PendingRead {
                    at,
                    cell: Arc::clone(cell),
                    on_disk,
                });
                found.push(None);
            }
        }
    }
    // Sort by file and offset, so that neighbors can share a read.
    cold.sort_unstable_by_key(|PendingRead { on_disk, .. }| {
        (Arc::as_ptr(&on_disk.place.source), on_disk.place.offset)
    });
    let mut rest = cold.as_slice();
    while let Some(first) = rest.first() {
        let (count, end) = merge_reads(rest, &first.on_disk);
        let (run, later) = rest.split_at(count);
        read(run, end, should_cache, &mut found)?;
        rest = later;
    }
    // Every slot has been filled by now.
    Ok(found.into_iter().flatten().collect())
}

/// An evicted value that is still to be read.
struct PendingRead {
    /// Its index among the requested versions.
    at: usize,
    cell: Arc<Cell>,
    on_disk: DiskRecord,
}

/// Returns how many leading records one read covers, and its end offset.
fn merge_reads(cold: &[PendingRead], first: &DiskRecord) -> (usize, u64) {
    let begin = first.place.offset;
    let mut end = begin;
    let mut count = 0;
    for PendingRead { on_disk, .. } in cold {
        let is_near = Arc::ptr_eq(&on_disk.place.source, &first.place.source)
            && on_disk.place.offset <= end + GAP_BYTES
            && on_disk.place.offset + on_disk.bytes as u64 <= begin + READ_BYTES;
        if count > 0 && !is_near {
            break;
        }
        end = end.max(on_disk.place.offset + on_disk.bytes as u64);
        count += 1;
    }
    (count, end)
}

fn read(
    run: &[PendingRead],
    end: u64,
    should_cache: bool,
    found: &mut [Option<Record>],
) -> Result<(), Error> {
    let Some(PendingRead { on_disk: first, .. }) = run.first() else {
        return Ok(());
    };
    let begin = first.place.offset;
    let bytes = usize::try_from(end - begin).unwrap_or(usize::MAX);
    let buffer = first.place.source.read(begin, bytes)?;
    for PendingRead { at, cell, on_disk } in run {
        let start = usize::try_from(on_disk.place.offset - begin).unwrap_or(usize::MAX);
        let record = buffer
            .get(start..)
            .and_then(|rest| rest.get(..on_disk.bytes))
            .and_then(|bytes| parse(cell, on_disk, bytes));
        let record = record.ok_or_else(|| {
            let what = "a value does not match its checksum";
            on_disk.place.source.damaged(on_disk.place.offset, what)
        })?;
        if should_cache {
            cell.cache(&record);
        }
        cell.loads().fetch_add(1, Ordering::Relaxed);
        if let Some(place) = found.get_mut(*at) {
            *place = Some(record);
        }
    }
    Ok(())
}
