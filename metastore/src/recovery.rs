//! Rebuilds a state from an engine's data, and encodes a state as a checkpoint.
//!
//! A checkpoint has every readable version, so that history survives a restart. It also has the
//! write order of revisions that did not write in key order, so that events keep their order.
//! Housekeeping entries that it already includes may be replayed on top of it. Each sets a value,
//! so that is harmless.

mod changes;
pub(crate) mod memory;

use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use bytes::{Bytes, BytesMut};

use self::changes::Changes;
use crate::changelog::log::Log;
use crate::changelog::order::{self, Orders};
use crate::codec::{self, Entry, encode_delete, encode_put};
use crate::cold::{Residence, StoredRecord, load};
use crate::engine::{Batch, Engine, Epoch, Location, Recovered, Sink};
use crate::faults::{Fault, injected};
use crate::index::{Keyed, Version};
use crate::options::StoreOptions;
use crate::sorted::Sorted;
use crate::state::{State, SweepMark};
use crate::{Error, Revision, stats};

/// The size of a checkpoint chunk: enough for one efficient write, with little memory.
const CHUNK_BYTES: usize = 256 << 10;
/// Attempts to read ahead of the lock. A checkpoint invalidates one, but they are many seconds
/// apart.
const TRIES_AHEAD: usize = 3;
/// Parts buffered between the reading and the loading thread, a few hundred KiB each.
const PARTS_AHEAD: usize = 8;
/// Changes per chunk of the rebuilt change log.
const LOG_CHUNK: usize = 512;
/// Chunks copied from the change log at a time.
const LOG_CHUNKS: usize = 64;

/// The result of recovery.
#[derive(Debug)]
pub(crate) struct RecoveredState {
    pub(crate) state: State,
    /// The keys that each revision changed. `orders` has their order for those in the checkpoint.
    changes: Changes,
    orders: Orders,
    /// Bytes of log replayed.
    pub(crate) replayed: u64,
}

/// Reads what another process has written so far, for [`recover`] to continue from. Returns `None`
/// if the engine does not support that, or every attempt was invalidated.
pub(crate) fn read_ahead(engine: &dyn Engine, options: &StoreOptions) -> Option<Box<Loading>> {
    for _ in 0..TRIES_AHEAD {
        let mut loading = Box::new(Loading::of(options));
        match take_all(&mut loading, |sink| engine.read_ahead(sink)) {
            Ok(true) => {
                loading.end_keys();
                return Some(loading);
            }
            Ok(false) => return None,
            Err(error) => tracing::info!(%error, "the store has changed while it was read ahead"),
        }
    }
    None
}

/// Recovers the engine's data, continuing from `ahead` if possible. With a memory limit, values
/// stay on disk if the engine can read them back.
///
/// # Errors
/// `Corrupt` if the data is inconsistent, or `Io`.
pub(crate) fn recover(
    engine: &dyn Engine,
    epoch: Epoch,
    options: &StoreOptions,
    ahead: Option<Box<Loading>>,
) -> Result<RecoveredState, Error> {
    if let Some(mut loading) = ahead
        && take_all(&mut loading, |sink| engine.recover_rest(epoch, sink))?
    {
        return Ok(loading.finish());
    }
    let mut loading = Loading::of(options);
    take_all(&mut loading, |sink| engine.recover_placed(epoch, sink))?;
    Ok(loading.finish())
}

/// Runs `read` on another thread, so that reading and checksumming overlap with loading.
fn take_all<T: Send>(
    loading: &mut Loading,
    read: impl FnOnce(Sink<'_>) -> Result<T, Error> + Send,
) -> Result<T, Error> {
    let (sender, parts) = sync_channel(PARTS_AHEAD);
    std::thread::scope(|scope| {
        let read = scope.spawn(move || {
            read(&mut |part, place| {
                // Loading has failed, and its error is the one that will be returned.
                let refused = |_part| Error::Stopped {
                    reason: "recovery was cancelled".to_owned(),
                };
                sender.send((part, place)).map_err(refused)
            })
        });
        let taken = parts
            .iter()
            .try_for_each(|(part, place)| loading.take(part, place));
        drop(parts);
        let read = read.join().unwrap_or_else(|_panic| {
            Err(Error::Stopped {
                reason: "the engine panicked while it was read".to_owned(),
            })
        });
        taken.and(read)
    })
}

/// A state being loaded.
pub(crate) struct Loading {
    state: State,
    /// The keys of the checkpoint, until the first batch arrives.
    sorted: Option<Sorted>,
    changes: Changes,
    orders: Orders,
    replayed: u64,
    /// The last revision of the previous batch.
    previous: Option<Revision>,
    /// The checkpoint's revision, set when the first batch arrives.
    seen: Option<Revision>,
}

impl Loading {
    /// Starts with an empty state.
    pub(crate) fn of(options: &StoreOptions) -> Self {
        let limit = options.memory_limit_bytes;
        let residence = limit.map(|limit| Arc::new(Residence::new(limit)));
        Loading {
            state: State::with(residence),
            sorted: Some(Sorted::default()),
            changes: Changes::default(),
            orders: Orders::default(),
            replayed: 0,
            previous: None,
            seen: None,
        }
    }

    /// The revision loaded so far.
    pub(crate) fn revision(&self) -> Revision {
        self.state.revision
    }

    /// Estimates the memory that has been taken so far.
    pub(crate) fn memory_bytes(&self) -> u64 {
        // The state gets its index only at the end of the checkpoint.
        let unindexed = self.sorted.as_ref().map_or(0, Sorted::key_count);
        stats::memory_bytes(&self.state)
            + unindexed * stats::KEY_OVERHEAD
            + self.changes.memory_bytes()
    }

    pub(crate) fn take(&mut self, part: Recovered, place: Option<Location>) -> Result<(), Error> {
        let at = |at| place.as_ref().map(|place| place.after(at));
        match part {
            Recovered::Checkpoint(_) => Ok(()),
            Recovered::Chunk(chunk) => codec::decode(&chunk, |entry, offset| {
                match (entry, &mut self.sorted) {
                    (
                        Entry::Order {
                            revision,
                            positions,
                        },
                        _,
                    ) => drop(self.orders.insert(revision, positions)),
                    (entry, Some(sorted)) => {
                        if let Some((revision, key)) = entry.change()
                            && revision >= self.state.compact_revision
                        {
                            self.changes.note(revision, key);
                        }
                        sorted.take(&mut self.state, entry, at(offset))?;
                    }
                    (_, None) => {
                        return Err(Error::Corrupt {
                            reason: "a checkpoint inside the log; restore from a backup".to_owned(),
                        });
                    }
                }
                Ok(())
            }),
            Recovered::Batch(batch) => {
                self.end_keys();
                let seen = *self.seen.get_or_insert(self.state.revision);
                self.check_follows(&batch)?;
                self.previous = Some(batch.last);
                self.replayed += batch.payload.len() as u64;
                let old = self.state.compact_revision;
                codec::decode(&batch.payload, |entry, offset| {
                    let change = entry.change();
                    if self.state.replay(entry, at(offset), seen)?
                        && let Some((revision, key)) = change
                    {
                        self.changes.note(revision, key);
                    }
                    Ok(())
                })?;
                // Otherwise a start would need memory for the whole log.
                let new = self.state.compact_revision;
                if new > old {
                    let sweep = |key: &[u8]| self.state.sweep_key(key, new);
                    self.changes.compact(old, new, sweep);
                }
                Ok(())
            }
        }
    }

    fn check_follows(&self, batch: &Batch) -> Result<(), Error> {
        let follows = self
            .previous
            .is_none_or(|previous| previous == batch.previous);
        if follows && batch.previous <= self.state.revision {
            return Ok(());
        }
        Err(Error::Corrupt {
            reason: format!(
                "a batch from revision {} follows one to {} in the log; restore from a backup",
                batch.previous, self.state.revision
            ),
        })
    }

    /// Completes the checkpoint's index, and frees what had not been swept when it was written.
    fn end_keys(&mut self) {
        let Some(sorted) = self.sorted.take() else {
            return;
        };
        let state = &mut self.state;
        sorted.finish(state);
        self.changes.trim_and_sort(state.compact_revision);
        let mut obsolete: Vec<Bytes> = Vec::new();
        let mut walk = state.index.iter();
        while let Some(history) = walk.next_value() {
            if history.has_obsolete_versions(state.compact_revision) {
                obsolete.push(Bytes::copy_from_slice(history.key()));
            }
        }
        for key in obsolete {
            state.sweep_key(&key, state.compact_revision);
        }
    }

    pub(crate) fn finish(mut self) -> RecoveredState {
        self.end_keys();
        let revision = self.state.compact_revision;
        self.state.swept = SweepMark { revision, done: 0 };
        self.changes.trim_and_sort(revision);
        RecoveredState {
            state: self.state,
            changes: self.changes,
            orders: self.orders,
            replayed: self.replayed,
        }
    }
}

/// Applies the injected bugs that affect recovery. Does nothing without `injected-faults`.
pub(crate) fn inject_faults(state: &mut State) {
    if injected(Fault::RevisionReused) && state.revision > Revision::FIRST {
        state.revision = state.revision.prev();
    }
    if injected(Fault::FloorForgotten) {
        state.compact_revision = Revision::ZERO;
    }
    if injected(Fault::LeaseForgotten) {
        for id in state.lease_ids() {
            state.forget_lease(id);
        }
    }
}

/// Fills an empty change log with the recovered changes, in write order.
///
/// # Errors
/// `Corrupt` if a revision's stored order does not match its changes.
pub(crate) fn rebuild_log(found: &RecoveredState, log: &Log) -> Result<(), Error> {
    log.drop_below(found.state.compact_revision);
    extend_log(found, log, Revision::ZERO)
}

/// Appends the changes after revision `after` to a log that holds only keys.
///
/// # Errors
/// As for [`rebuild_log`].
pub(crate) fn extend_log(found: &RecoveredState, log: &Log, after: Revision) -> Result<(), Error> {
    let mut chunk: Vec<(Revision, &[u8])> = Vec::new();
    for (revision, keys) in found.changes.by_revision() {
        if revision <= after {
            continue;
        }
        if chunk.len() >= LOG_CHUNK {
            log.fill(chunk.iter().copied());
            chunk.clear();
        }
        let Some(positions) = found.orders.get(&revision) else {
            chunk.extend(keys.map(|key| (revision, key)));
            continue;
        };
        let count = keys.len();
        let written = order::arrange(keys, positions).ok_or_else(|| Error::Corrupt {
            reason: format!(
                "the order kept of revision {revision} is not one of its {count} changes; restore from a backup"
            ),
        })?;
        chunk.extend(written.into_iter().map(|key| (revision, key)));
    }
    log.fill(chunk.iter().copied());
    Ok(())
}

/// Produces a checkpoint's chunks on demand. It blocks on evicted values, and fails if one cannot
/// be loaded.
pub(crate) struct Checkpoint<'a> {
    header: Option<BytesMut>,
    /// One key's history can be of any size, so a chunk may end inside it.
    versions: Box<dyn Iterator<Item = &'a Version> + 'a>,
    log: &'a Log,
    /// The next revision whose order must be checked.
    next: Revision,
    last: Revision,
    /// With a memory limit, the values written so far.
    puts: Option<Vec<CheckpointedPut>>,
    chunks: u32,
}

/// A value, and where a checkpoint has it.
struct CheckpointedPut {
    record: StoredRecord,
    /// The index of its chunk.
    chunk: u32,
    /// The offset of the encoded record in that chunk.
    offset: u32,
}

impl<'a> Checkpoint<'a> {
    /// `state` must be visible, and `log` may be ahead of it. Anything that the log drops meanwhile
    /// is below a durable compact revision, and so not needed.
    pub(crate) fn of(state: &'a State, log: &'a Log) -> Self {
        Checkpoint {
            header: Some(state.checkpoint_header()),
            versions: Box::new(
                state
                    .index
                    .iter()
                    .flat_map(|(_, history)| history.versions()),
            ),
            log,
            next: state.compact_revision,
            last: state.revision,
            puts: state.residence.is_some().then(Vec::new),
            chunks: 0,
        }
    }

    /// Once the checkpoint is durable, points the values to it, so that older files can be
    /// released.
    pub(crate) fn relocate_values(self, chunks: &[Location]) {
        for put in self.puts.into_iter().flatten() {
            if let Some(chunk) = chunks.get(put.chunk as usize) {
                put.record.move_to(chunk.after(u64::from(put.offset)));
            }
        }
    }

    fn put_keys(&mut self, out: &mut BytesMut) -> Result<(), Error> {
        // Collect the versions first, so that adjacent ones share a read.
        let mut versions = Vec::new();
        let mut bytes = out.len();
        while bytes < CHUNK_BYTES
            && let Some(version) = self.versions.next()
        {
            let key = version.key();
            bytes += key.len() + usize::try_from(version.bytes()).unwrap_or(0);
            versions.push((key, version));
        }
        let stored_records = versions
            .iter()
            .filter_map(|(_, version)| version.stored_record());
        let stored_records: Vec<StoredRecord> = stored_records.cloned().collect();
        let mut records = load(&stored_records, false)?
            .into_iter()
            .zip(stored_records);
        for (key, version) in versions {
            match version {
                Version::Tombstone(gone) => encode_delete(out, key, gone.mod_revision()),
                Version::Put(_) => {
                    if let Some((record, stored_record)) = records.next() {
                        encode_put(out, &record);
                        let at = out.len() - record.encoded().len();
                        if let Some(puts) = &mut self.puts {
                            // A chunk ends with the version that fills it, far below 4 GiB.
                            puts.push(CheckpointedPut {
                                record: stored_record,
                                chunk: self.chunks,
                                offset: u32::try_from(at).unwrap_or(u32::MAX),
                            });
                        }
                    }
                }
            }
        }
        Ok(())
    }

    fn put_orders(&mut self, out: &mut BytesMut) {
        while out.len() < CHUNK_BYTES && self.next <= self.last {
            let Some(changes) = self.log.chunks_from(self.next, LOG_CHUNKS) else {
                self.next = self.log.base();
                continue;
            };
            if changes.is_empty() {
                self.next = self.last.next();
            }
            for chunk in changes {
                let from = chunk.changes_from(self.next);
                for (revision, positions) in order::of_changes(&from) {
                    if revision <= self.last {
                        let entry = Entry::Order {
                            revision,
                            positions,
                        };
                        entry.encode(out);
                    }
                }
                self.next = chunk.last.next();
            }
        }
    }
}

impl Iterator for Checkpoint<'_> {
    type Item = Result<Bytes, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let out = match self.header.take() {
            Some(header) => header,
            None => {
                let mut out = codec::payload(CHUNK_BYTES + CHUNK_BYTES / 4);
                if let Err(error) = self.put_keys(&mut out) {
                    return Some(Err(error));
                }
                self.put_orders(&mut out);
                out
            }
        };
        self.chunks += 1;
        // The first chunk always has entries, so an empty one marks the end.
        Some(Ok(out.freeze())).filter(|out| !out.as_ref().is_ok_and(|out| codec::is_blank(out)))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::record::Fields;
    use crate::{LeaseId, Record};

    #[test]
    fn the_history_of_one_key_is_split_into_chunks() {
        let mut state = State::new();
        let value = vec![1; CHUNK_BYTES / 3];
        for number in 2..32 {
            let at = Revision::new(number);
            state.revision = at;
            let record = Record::new(b"/k", &value, at, at, 1, LeaseId::NONE);
            state.set(&Fields::of(record.encoded()).unwrap(), None);
        }
        let mut loading = Loading::of(&StoreOptions::default());
        for chunk in Checkpoint::of(&state, &Log::new(0)) {
            let chunk = chunk.unwrap();
            assert!(chunk.len() < 2 * CHUNK_BYTES, "{} bytes", chunk.len());
            loading.take(Recovered::Chunk(chunk), None).unwrap();
        }
        let loaded = loading.finish().state;
        let [before, after] = [&state, &loaded].map(|state| state.index.get(b"/k").unwrap());
        assert!(before.versions().eq(after.versions()));
    }

    #[test]
    fn replay_frees_versions_at_each_compaction() {
        let versions = |state: &State| -> Vec<Version> {
            let all = state
                .index
                .iter()
                .flat_map(|(_, history)| history.versions());
            all.cloned().collect()
        };
        let keys: Vec<String> = (0..23).map(|number| format!("/k/{number}")).collect();
        let mut state = State::new();
        let mut loading = Loading::of(&StoreOptions::default());
        for number in 2..400_usize {
            let previous = state.revision;
            let at = state.revision.next();
            let key = keys[number * number % 23].as_bytes();
            let mut payload = codec::payload(0);
            state.revision = at;
            if number % 3 == 0 && state.delete(key, at).is_some() {
                encode_delete(&mut payload, key, at);
            } else {
                let record = Record::new(key, b"value", at, at, 1, LeaseId::NONE);
                state.set(&Fields::of(record.encoded()).unwrap(), None);
                encode_put(&mut payload, &record);
            }
            if number > 30 && number % 7 == 0 {
                state.raise_compact_revision(Revision::new(at.get() - 30));
                Entry::CompactRevision(state.compact_revision).encode(&mut payload);
            }
            if number == 100 {
                // Nothing has been swept yet.
                for chunk in Checkpoint::of(&state, &Log::new(0)) {
                    loading
                        .take(Recovered::Chunk(chunk.unwrap()), None)
                        .unwrap();
                }
            } else if number > 100 {
                let batch = Batch {
                    previous,
                    last: at,
                    payload: payload.freeze(),
                };
                loading.take(Recovered::Batch(batch), None).unwrap();
                for key in &keys {
                    state.sweep_key(key.as_bytes(), state.compact_revision);
                }
                assert_eq!(versions(&loading.state), versions(&state), "at {at}");
                assert!(loading.changes.by_revision().count() < 80, "at {at}");
            }
        }
        let found = loading.finish();
        assert_eq!(found.state.bytes, state.bytes);
        let changes = found.changes.by_revision().flat_map(|(_, keys)| keys);
        assert!(changes.eq((369..400).map(|number| keys[number * number % 23].as_bytes())));
    }

    #[test]
    fn checkpoint_round_trips() {
        let mut state = State::new();
        state.grant(LeaseId(9), Duration::from_secs(60));
        for number in 2..3000u64 {
            let at = Revision::new(number);
            state.revision = at;
            let key = format!("/k/{}", number % 97);
            if number % 11 == 0 {
                state.delete(key.as_bytes(), at);
                continue;
            }
            let lease = LeaseId(if number % 5 == 0 { 9 } else { 0 });
            let record = Record::new(key.as_bytes(), &[1; 200], at, at, 1, lease);
            state.set(&Fields::of(record.encoded()).unwrap(), None);
        }
        state.raise_compact_revision(Revision::new(50));
        let mut loading = Loading::of(&StoreOptions::default());
        let mut chunks = 0;
        for chunk in Checkpoint::of(&state, &Log::new(0)) {
            chunks += 1;
            let part = Recovered::Chunk(chunk.unwrap());
            loading.take(part, None).unwrap();
        }
        loading.end_keys();
        let mut loaded = loading.state;
        assert!(chunks > 2, "{chunks} chunks do not test their borders");
        assert_eq!(loaded.revision, state.revision);
        assert_eq!(loaded.compact_revision, state.compact_revision);
        assert_eq!(loaded.bytes, state.bytes);
        assert_eq!(loaded.next_lease, state.next_lease);
        assert_eq!(loaded.lease_keys(LeaseId(9)), state.lease_keys(LeaseId(9)));
        let versions = |state: &State| -> Vec<Version> {
            let all = state
                .index
                .iter()
                .flat_map(|(_, history)| history.versions());
            all.cloned().collect()
        };
        assert_eq!(versions(&loaded), versions(&state));
        assert!(matches!(
            loaded.replay(
                Entry::Mark {
                    revision: Revision::FIRST,
                    next_lease: 1
                },
                None,
                Revision::FIRST
            ),
            Err(Error::Corrupt { .. })
        ));
    }
}
