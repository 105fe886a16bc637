//! Deletes log entries and checkpoints in small steps, with pauses for the appends.
//!
//! etcd serves nothing else while it deletes a range, and PostgreSQL logs a copy of every page that
//! a deletion touches. The steps are computed from the numbers in the keys, because etcd visits
//! every key of a range even to list the first few.

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use crate::ReplicaError;
use crate::format::{Checkpoint, Entry, Mark, decode, entry_key, only, part_key, piece_key};
use crate::journal::Journal;

/// The size of a step. It doubles while there are no pauses, so that a trim can outpace the log.
const STEP_BYTES_MIN: u64 = 256 << 10;
const STEP_BYTES_MAX: u64 = 4 << 20;
const STEP_ROWS_MAX: u64 = 1000;

/// One series of deletions.
pub(crate) struct Trim<'a, P> {
    journal: &'a mut Journal,
    pause_after: P,
    deleted_bytes: u64,
    step_bytes: u64,
}

impl<'a, P: Fn(Duration, u64) -> Duration> Trim<'a, P> {
    /// `pause_after` gets the duration of each step, and an estimate of the bytes deleted so far.
    pub(crate) fn new(journal: &'a mut Journal, pause_after: P) -> Self {
        Trim {
            journal,
            pause_after,
            deleted_bytes: 0,
            step_bytes: STEP_BYTES_MIN,
        }
    }

    /// Deletes the entries up to and including `end`, with their parts.
    pub(crate) async fn log(&mut self, end: Mark) -> Result<(), ReplicaError> {
        let after = end.position + 1;
        let (first, start_bytes) = self.first_entry(after).await?;
        let bytes = end.bytes.saturating_sub(start_bytes);
        // Empty, unless the log has a gap.
        self.range(entry_key(0)..entry_key(first)).await?;
        self.numbered(first..after, bytes, entry_key).await?;
        self.range(part_key(0, 0, 0)..part_key(after, 0, 0)).await
    }

    pub(crate) async fn checkpoint(&mut self, checkpoint: &Checkpoint) -> Result<(), ReplicaError> {
        let key = |index| piece_key(&checkpoint.id, index);
        self.numbered(0..checkpoint.pieces, checkpoint.bytes, key)
            .await
    }

    /// Deletes rows whose keys are not known, in the engine's own steps. etcd takes a single one, so
    /// this is for rows that are few because they are large.
    pub(crate) async fn range(&mut self, mut keys: Range<String>) -> Result<(), ReplicaError> {
        while !keys.is_empty() {
            let started = Instant::now();
            let Some(next) = self.journal.delete_step(keys.clone()).await? else {
                break;
            };
            keys.start = next;
            self.pause(started.elapsed(), STEP_BYTES_MAX).await;
        }
        Ok(())
    }

    /// Deletes consecutive rows that hold `bytes` together.
    async fn numbered(
        &mut self,
        numbers: Range<u64>,
        bytes: u64,
        key: impl Fn(u64) -> String,
    ) -> Result<(), ReplicaError> {
        let Range { mut start, end } = numbers;
        let row_bytes = bytes.checked_div(end - start).unwrap_or(0).max(1);
        while start < end {
            let rows = (self.step_bytes / row_bytes).clamp(1, STEP_ROWS_MAX.min(end - start));
            let started = Instant::now();
            self.journal.delete(key(start)..key(start + rows)).await?;
            start += rows;
            self.pause(started.elapsed(), rows * row_bytes).await;
        }
        Ok(())
    }

    async fn pause(&mut self, took: Duration, bytes: u64) {
        self.deleted_bytes += bytes;
        let pause = (self.pause_after)(took, self.deleted_bytes);
        if pause.is_zero() {
            self.step_bytes = STEP_BYTES_MAX.min(self.step_bytes * 2);
        } else {
            self.step_bytes = STEP_BYTES_MIN;
            tokio::time::sleep(pause).await;
        }
    }

    /// The position of the oldest entry, or `limit` if there is none before that, and the log's size
    /// up to it. An earlier trim may have stopped anywhere, but it went in order, so bisection works.
    async fn first_entry(&mut self, limit: u64) -> Result<(u64, u64), ReplicaError> {
        let mut low = 1;
        let mut high = limit;
        let mut bytes = 0;
        while low < high {
            let middle = u64::midpoint(low, high);
            let mut page = self.journal.read(Some(only(entry_key(middle)))).await?;
            if let Some((key, value)) = page.rows.pop() {
                // A damaged entry can be deleted too.
                bytes = decode::<Entry>(&key, value).map_or(bytes, |entry| entry.end.bytes);
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        Ok((high, bytes))
    }
}
