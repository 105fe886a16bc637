//! Builds the index from a checkpoint's keys.
//!
//! They arrive sorted, each with its versions oldest first, so the index is built bottom-up. A key
//! out of order is rejected as corruption, because it would break every search.

use crate::Error;
use crate::codec::Entry;
use crate::engine::Location;
use crate::index::{Builder, History, Keyed, Version};
use crate::state::State;
use crate::{LeaseId, Record};

/// The index built so far.
#[derive(Debug, Default)]
pub(crate) struct Sorted {
    keys: Builder<History>,
    /// The key whose versions are being read.
    open: Option<History>,
    key_count: u64,
}

impl Sorted {
    /// Adds the next entry of a checkpoint. `place` is its record's location on disk.
    ///
    /// # Errors
    /// `Corrupt` if the key is out of order.
    pub(crate) fn take(
        &mut self,
        state: &mut State,
        entry: Entry<'_>,
        place: Option<Location>,
    ) -> Result<(), Error> {
        let version = match entry {
            Entry::Put(fields) => Version::Put(state.keep(&fields, place)),
            Entry::Delete { key, revision } => Version::Tombstone(Record::tombstone(key, revision)),
            other => {
                state.load(other);
                return Ok(());
            }
        };
        state.bytes += version.bytes();
        let Some(open) = &mut self.open else {
            self.open = Some(History::new(version));
            return Ok(());
        };
        match open.key().cmp(version.key()) {
            std::cmp::Ordering::Equal => open.push(version),
            std::cmp::Ordering::Less => {
                let done = std::mem::replace(open, History::new(version));
                self.end(state, done);
            }
            std::cmp::Ordering::Greater => {
                return Err(Error::Corrupt {
                    reason: format!(
                        "key {} comes after {} in a checkpoint; restore from a backup",
                        version.key().escape_ascii(),
                        open.key().escape_ascii()
                    ),
                });
            }
        }
        Ok(())
    }

    fn end(&mut self, state: &mut State, done: History) {
        let lease = done
            .live()
            .map_or(LeaseId::NONE, |stored_record| stored_record.lease());
        state.attach(lease, done.key());
        self.keys.push(done);
        self.key_count += 1;
    }

    pub(crate) fn key_count(&self) -> u64 {
        self.key_count
    }

    /// Installs the index in `state`, which must have no keys yet.
    pub(crate) fn finish(mut self, state: &mut State) {
        if let Some(last) = self.open.take() {
            self.end(state, last);
        }
        state.index = self.keys.finish();
    }
}
