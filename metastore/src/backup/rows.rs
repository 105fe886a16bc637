//! Presents a [`State`] as the rows of etcd's buckets.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::bolt::{Bucket, RowSizes};
use super::layout::{self, RowKey};
use crate::changelog::log::Log;
use crate::changelog::order;
use crate::cold::{StoredRecord, load};
use crate::index::Version;
use crate::state::State;
use crate::{Error, Revision};

/// The number of chunks copied from the change log at a time.
const LOG_CHUNKS: usize = 64;

/// The `key` bucket: all uncompacted versions, in the order in which they were written.
pub(super) struct Versions {
    rows: Vec<Row>,
}

struct Row {
    at: RowKey,
    content: RowValue,
}

enum RowValue {
    Put(StoredRecord),
    Deletion(Bytes),
    /// An empty row that records the store's revision if no version has it. etcd's own restore
    /// writes the same when it raises the revision.
    Mark,
}

impl Row {
    fn value_bytes(&self) -> usize {
        match &self.content {
            RowValue::Put(stored_record) => stored_record.bytes(),
            RowValue::Deletion(key) => layout::deletion_bytes(key),
            RowValue::Mark => 0,
        }
    }
}

impl Bucket for Versions {
    fn name(&self) -> &'static str {
        layout::KEY
    }

    fn rows(&self) -> usize {
        self.rows.len()
    }

    fn sizes(&self, row: usize) -> RowSizes {
        let row = self.rows.get(row);
        row.map_or(RowSizes::default(), |row| RowSizes {
            key: row.at.bytes(),
            value: row.value_bytes(),
        })
    }

    fn put_key(&self, row: usize, out: &mut Vec<u8>) {
        if let Some(row) = self.rows.get(row) {
            row.at.put(out);
        }
    }

    fn values(&self, rows: Range<usize>) -> Result<Vec<Bytes>, Error> {
        let rows = self.rows.get(rows).unwrap_or_default();
        let stored_record = rows.iter().filter_map(|row| match &row.content {
            RowValue::Put(stored_record) => Some(stored_record.clone()),
            RowValue::Deletion(_) | RowValue::Mark => None,
        });
        let stored_record: Vec<StoredRecord> = stored_record.collect();
        let mut records = load(&stored_record, false)?.into_iter();
        let value = |row: &Row| match &row.content {
            RowValue::Put(_) => records.next().map(|record| record.encoded_bytes()),
            RowValue::Deletion(key) => Some(layout::deletion_value(key)),
            RowValue::Mark => Some(Bytes::new()),
        };
        Ok(rows.iter().filter_map(value).collect())
    }
}

/// A bucket whose rows are all in memory.
pub(super) struct MemoryBucket {
    name: &'static str,
    /// In key order.
    rows: Vec<(Bytes, Bytes)>,
}

impl MemoryBucket {
    pub(super) fn empty(name: &'static str) -> Self {
        MemoryBucket {
            name,
            rows: Vec::new(),
        }
    }
}

impl Bucket for MemoryBucket {
    fn name(&self) -> &'static str {
        self.name
    }

    fn rows(&self) -> usize {
        self.rows.len()
    }

    fn sizes(&self, row: usize) -> RowSizes {
        let row = self.rows.get(row);
        row.map_or(RowSizes::default(), |(key, value)| RowSizes {
            key: key.len(),
            value: value.len(),
        })
    }

    fn put_key(&self, row: usize, out: &mut Vec<u8>) {
        if let Some((key, _)) = self.rows.get(row) {
            out.extend_from_slice(key);
        }
    }

    fn values(&self, rows: Range<usize>) -> Result<Vec<Bytes>, Error> {
        let rows = self.rows.get(rows).unwrap_or_default();
        Ok(rows.iter().map(|(_, value)| value.clone()).collect())
    }
}

/// The order of changes in each revision that did not write in key order. It is known from
/// `compact_revision` on: the state's compact revision, or a later one if the change log was
/// compacted meanwhile.
pub(super) struct Orders {
    compact_revision: Revision,
    positions: BTreeMap<Revision, Vec<usize>>,
}

impl Orders {
    /// Reads the orders from the change log, which may be ahead of `state`. Returns `None` if it
    /// has been compacted past `state`.
    pub(super) fn of(state: &State, log: &Log) -> Option<Self> {
        let mut orders = Orders {
            compact_revision: state.compact_revision,
            positions: BTreeMap::new(),
        };
        let mut next = state.compact_revision;
        while next <= state.revision {
            let Some(chunks) = log.chunks_from(next, LOG_CHUNKS) else {
                // A concurrent compaction dropped these changes, so start again at the new base.
                next = log.base();
                if next > state.revision {
                    return None;
                }
                orders.compact_revision = next;
                orders.positions.clear();
                continue;
            };
            if chunks.is_empty() {
                break;
            }
            for chunk in chunks {
                let changes = chunk.changes_from(next);
                orders.positions.extend(order::of_changes(&changes));
                next = chunk.last.next();
            }
        }
        Some(orders)
    }

    pub(super) fn compact_revision(&self) -> Revision {
        self.compact_revision
    }
}

impl Versions {
    /// Collects the versions that can be read or watched from the compact revision on.
    ///
    /// # Errors
    /// `Corrupt` if `orders` does not match `state`.
    pub(super) fn of(state: &State, orders: &Orders) -> Result<Self, Error> {
        let mut rows: Vec<Row> = Vec::new();
        for (key, history) in state.index.iter() {
            let least = history.oldest_visible(orders.compact_revision);
            let seen = history.versions().filter(|v| v.revision() >= least);
            rows.extend(seen.map(|version| Row {
                at: RowKey {
                    revision: version.revision(),
                    sub: 0,
                    is_deletion: matches!(version, Version::Tombstone(_)),
                },
                content: match version {
                    Version::Put(stored_record) => RowValue::Put(stored_record.clone()),
                    Version::Tombstone(_) => RowValue::Deletion(Bytes::copy_from_slice(key)),
                },
            }));
        }
        // A stable sort keeps the rows of each revision in key order.
        rows.sort_by_key(|row| row.at.revision);
        let mut ordered = Vec::with_capacity(rows.len() + 1);
        let mut rest = rows.into_iter().peekable();
        while let Some(first) = rest.next() {
            let revision = first.at.revision;
            let mut one = vec![first];
            while let Some(row) = rest.next_if(|row| row.at.revision == revision) {
                one.push(row);
            }
            ordered.extend(number(one, revision, orders)?);
        }
        let newest = ordered
            .last()
            .map_or(Revision::FIRST, |row| row.at.revision);
        if newest < state.revision {
            ordered.push(Row {
                at: RowKey {
                    revision: state.revision,
                    sub: 0,
                    is_deletion: false,
                },
                content: RowValue::Mark,
            });
        }
        Ok(Versions { rows: ordered })
    }
}

/// Reorders one revision's rows from key order to write order, and numbers them.
fn number(rows: Vec<Row>, revision: Revision, orders: &Orders) -> Result<Vec<Row>, Error> {
    let count = rows.len();
    let mut rows = match orders.positions.get(&revision) {
        Some(positions) => order::arrange(rows.into_iter(), positions).ok_or_else(|| Error::Corrupt {
            reason: format!(
                "the order kept of revision {revision} is not one of its {count} changes; restart \
                 the store"
            ),
        })?,
        None => rows,
    };
    for (row, sub) in rows.iter_mut().zip(0..) {
        row.at.sub = sub;
    }
    Ok(rows)
}

/// The `lease` bucket. TTLs are in whole seconds, as clients request them.
pub(super) fn leases(state: &State) -> MemoryBucket {
    let mut rows = Vec::new();
    for (id, lease) in state.leases() {
        let seconds = u64::try_from(lease.ttl.as_millis().div_ceil(1000));
        rows.push(layout::lease_row(id, seconds.unwrap_or(u64::MAX)));
    }
    MemoryBucket {
        name: layout::LEASE,
        rows,
    }
}

pub(super) fn meta(state: &State, compact_revision: Revision) -> MemoryBucket {
    let number = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes());
    let mut rows = vec![
        // Without Raft, the revision stands in for the index. etcd's restore replaces it anyway.
        (layout::CONSISTENT_INDEX, number(state.revision.get())),
        (layout::TERM, number(1)),
        (
            layout::STORAGE_VERSION,
            Bytes::from_static(layout::SCHEMA.as_bytes()),
        ),
        (layout::NEXT_LEASE, number(state.next_lease.cast_unsigned())),
    ];
    if compact_revision > Revision::ZERO {
        rows.push((
            layout::SCHEDULED_COMPACT,
            layout::revision_value(compact_revision),
        ));
        rows.push((
            layout::FINISHED_COMPACT,
            layout::revision_value(compact_revision),
        ));
    }
    rows.sort_unstable_by_key(|(key, _)| *key);
    let rows = rows
        .into_iter()
        .map(|(key, value)| (Bytes::from_static(key), value));
    MemoryBucket {
        name: layout::META,
        rows: rows.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compacted_state_has_no_orders() {
        let state = State::new();
        let log = Log::new(1 << 20);
        assert!(Orders::of(&state, &log).is_some());
        log.drop_below(state.revision.next());
        assert!(Orders::of(&state, &log).is_none());
    }
}
