//! One change of one key, as transactions produce it and watchers receive it.

use bytes::Bytes;

use crate::cold::StoredRecord;
use crate::{Record, Revision};

/// A change with the key's previous version, whose value may have been evicted from memory.
#[derive(Clone, Debug)]
pub(crate) struct ChangeEvent {
    pub(crate) change: Change,
    pub(crate) previous: Option<StoredRecord>,
}

/// A change to one key.
#[derive(Clone, Debug)]
pub enum Change {
    /// The key was put. [`Record::is_create`] reports whether it is new.
    Put(Record),
    /// The key was deleted.
    Delete {
        /// The key.
        key: Bytes,
        /// The revision of the deletion.
        revision: Revision,
    },
}

impl Change {
    /// The key that changed.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        match self {
            Change::Put(record) => record.key(),
            Change::Delete { key, .. } => key,
        }
    }

    /// The revision of the change.
    #[must_use]
    pub fn revision(&self) -> Revision {
        match self {
            Change::Put(record) => record.mod_revision(),
            Change::Delete { revision, .. } => *revision,
        }
    }
}
