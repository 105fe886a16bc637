//! Loads the evicted values of a batch of events on a blocking thread.
//!
//! The watcher's cursor does not advance until the batch is complete, so its reported progress
//! stays correct. The watchers of its family are then woken.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{Change, EventBatch};
use crate::Error;
use crate::changelog::family::Family;
use crate::cold::{StoredRecord, load};
use crate::shared::Shared;

/// The bytes loaded for one batch: a single read, so that a lagging watcher uses little memory.
const READ_BYTES: usize = 1 << 20;

/// The evicted values that a batch needs.
#[derive(Debug, Default)]
pub(super) struct Missing {
    values: Vec<Value>,
    bytes: usize,
}

#[derive(Debug)]
struct Value {
    /// The event's index in the batch.
    at: usize,
    is_previous: bool,
    stored_record: StoredRecord,
}

impl Missing {
    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Whether the batch should end here.
    pub(super) fn is_full_read(&self) -> bool {
        self.bytes >= READ_BYTES
    }

    pub(super) fn changed(&mut self, at: usize, stored_record: &StoredRecord) {
        self.add(at, false, stored_record);
    }

    pub(super) fn previous(&mut self, at: usize, stored_record: &StoredRecord) {
        self.add(at, true, stored_record);
    }

    fn add(&mut self, at: usize, is_previous: bool, stored_record: &StoredRecord) {
        self.bytes += stored_record.bytes();
        self.values.push(Value {
            at,
            is_previous,
            stored_record: stored_record.clone(),
        });
    }
}

/// A batch whose values are being loaded.
#[derive(Debug)]
pub(super) struct PendingBatch(Arc<Mutex<Option<Result<EventBatch, Error>>>>);

impl PendingBatch {
    /// Starts loading on a blocking thread, or on this one if there is no runtime.
    pub(super) fn begin(
        shared: &Arc<Shared>,
        family: Option<Family>,
        batch: EventBatch,
        missing: Missing,
    ) -> Self {
        let outcome = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&outcome);
        let shared = Arc::clone(shared);
        let read = move || {
            let whole = fill(batch, missing);
            *slot.lock() = Some(whole);
            shared.log.notify_family(family);
        };
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(read)),
            Err(_none) => read(),
        }
        PendingBatch(outcome)
    }

    /// Takes the batch, if it is complete.
    pub(super) fn take(&self) -> Option<Result<EventBatch, Error>> {
        self.0.lock().take()
    }
}

fn fill(mut batch: EventBatch, missing: Missing) -> Result<EventBatch, Error> {
    let stored_records = missing.values.iter().map(|one| one.stored_record.clone());
    let stored_records: Vec<StoredRecord> = stored_records.collect();
    let records = load(&stored_records, false)?;
    for (one, record) in missing.values.iter().zip(records) {
        let Some(event) = batch.events.get_mut(one.at) else {
            continue;
        };
        if one.is_previous {
            event.previous = Some(record);
        } else {
            event.change = Change::Put(record);
        }
    }
    Ok(batch)
}
