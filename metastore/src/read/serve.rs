//! Serves reads from a state.
//!
//! A plain read visits only its page, and takes its count from the tree. Sorting by another field
//! or filtering by revision reads the whole range.

use std::collections::HashMap;

use crate::cold::{StoredRecord, load};
use crate::faults::{Fault, injected};
use crate::index::{History, Version};
use crate::read::{At, Projection, Range, RangeResult, Sort, SortBy};
use crate::state::State;
use crate::{Error, KeyRange, Record, Revision};

/// Serves one read. Blocks if values must be loaded from disk.
///
/// # Errors
/// `Future` or `Compacted` if the revision is not readable, `EmptyKey`, or `Corrupt` or `Io` if a
/// value cannot be loaded.
pub(crate) fn serve(state: &State, query: &Range) -> Result<RangeResult, Error> {
    let (answer, cold) = serve_from_memory(state, query)?;
    if cold.is_empty() {
        return Ok(answer);
    }
    // Cache a single key, which is likely to be read again. A list would evict the hot values.
    let should_cache = matches!(query.range, KeyRange::Key(_));
    let records = load(&cold, should_cache)?;
    let mut loaded: HashMap<Revision, Vec<Record>> = HashMap::with_capacity(records.len());
    for record in records {
        let same_revision = loaded.entry(record.mod_revision()).or_default();
        same_revision.push(record);
    }
    gather(state, query, |stored_record| {
        let same_revision = loaded.get(&stored_record.mod_revision());
        let found = same_revision.and_then(|same_revision| {
            same_revision
                .iter()
                .find(|record| record.key() == stored_record.key())
        });
        // A value that was not loaded was in memory during the first pass.
        let found = found.cloned().or_else(|| stored_record.resident());
        found.unwrap_or_else(|| stored_record.bare())
    })
}

/// Serves one read without disk access. Evicted records lack their value, and are also returned
/// separately.
///
/// # Errors
/// `Future`, `Compacted` or `EmptyKey`.
pub(crate) fn serve_from_memory(
    state: &State,
    query: &Range,
) -> Result<(RangeResult, Vec<StoredRecord>), Error> {
    let mut cold = Vec::new();
    let answer = gather(state, query, |stored_record| {
        stored_record.resident().unwrap_or_else(|| {
            if query.projection == Projection::Full {
                cold.push(stored_record.clone());
            }
            stored_record.bare()
        })
    })?;
    Ok((answer, cold))
}

/// Runs a read, converting each version to a record with `whole`.
fn gather(
    state: &State,
    query: &Range,
    whole: impl FnMut(&StoredRecord) -> Record,
) -> Result<RangeResult, Error> {
    let at = check(state, query)?;
    let mut answer = RangeResult {
        revision: state.revision,
        ..RangeResult::default()
    };
    if let KeyRange::Key(key) = &query.range {
        let found = state.index.get(key).and_then(|history| seen(history, at));
        answer.count = u64::from(found.is_some());
        if query.projection != Projection::CountOnly {
            let found = found.filter(|stored_record| is_within(query, stored_record));
            answer.records.extend(found.map(whole));
        }
        return Ok(answer);
    }
    let start = query.range.start();
    let end = query.range.end();
    answer.count = state.index.count(start, end, at.get());
    if query.projection == Projection::CountOnly || answer.count == 0 {
        return Ok(answer);
    }
    let walk = state.index.range(start, end, at.get());
    let mut stored_records = walk.filter_map(|(_, history)| seen(history, at));
    if needs_all(query) {
        let stored_record = stored_records.filter(|stored_record| is_within(query, stored_record));
        let mut all: Vec<Record> = stored_record.map(whole).collect();
        if let Some(sort) = query.sort {
            order(&mut all, sort);
        }
        answer.more = query.limit.is_some_and(|limit| limit < all.len());
        all.truncate(query.limit.unwrap_or(usize::MAX));
        answer.records = all;
        return Ok(answer);
    }
    let present = usize::try_from(answer.count).unwrap_or(usize::MAX);
    let page = query.limit.unwrap_or(present).min(present);
    answer.more = page < present;
    answer.records.reserve_exact(page);
    let page = stored_records.by_ref().take(page);
    answer.records.extend(page.map(whole));
    if injected(Fault::CountIsPage) {
        answer.count = answer.records.len() as u64;
    }
    Ok(answer)
}

/// Validates a read, and returns the revision to read at.
///
/// # Errors
/// As for [`serve`].
pub(crate) fn check(state: &State, query: &Range) -> Result<Revision, Error> {
    if matches!(&query.range, KeyRange::Key(key) if key.is_empty()) {
        return Err(Error::EmptyKey);
    }
    let At::Exactly(requested) = query.at else {
        // Read everything in the state, so that a transaction sees its own writes.
        return Ok(Revision::MAX);
    };
    if requested > state.revision {
        let current = state.revision;
        return Err(Error::Future { requested, current });
    }
    if requested < state.compact_revision {
        let compacted = state.compact_revision;
        return Err(Error::Compacted {
            requested,
            compacted,
        });
    }
    Ok(requested)
}

fn seen(history: &History, at: Revision) -> Option<&StoredRecord> {
    history.at(at).and_then(Version::stored_record)
}

fn needs_all(query: &Range) -> bool {
    let (mod_least, mod_most) = query.mod_bounds;
    let (create_least, create_most) = query.create_bounds;
    let bounded = [mod_least, mod_most, create_least, create_most];
    let plain = Sort {
        by: SortBy::Key,
        descending: false,
    };
    bounded.iter().any(Option::is_some) || query.sort.is_some_and(|sort| sort != plain)
}

fn is_within(query: &Range, stored_record: &StoredRecord) -> bool {
    let inside = |(least, most): (Option<Revision>, Option<Revision>), revision: Revision| {
        least.is_none_or(|least| least <= revision) && most.is_none_or(|most| revision <= most)
    };
    inside(query.mod_bounds, stored_record.mod_revision())
        && inside(query.create_bounds, stored_record.create_revision())
}

/// Sorts records that are in key order. Ties keep that order.
fn order(records: &mut [Record], sort: Sort) {
    records.sort_by(|one, two| {
        let ascending = match sort.by {
            SortBy::Key => one.key().cmp(two.key()),
            SortBy::Version => one.version().cmp(&two.version()),
            SortBy::Create => one.create_revision().cmp(&two.create_revision()),
            SortBy::Mod => one.mod_revision().cmp(&two.mod_revision()),
            SortBy::Value => one.value().cmp(two.value()),
        };
        if sort.descending {
            ascending.reverse()
        } else {
            ascending
        }
    });
}
