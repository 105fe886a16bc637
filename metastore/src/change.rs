//! One change of one key, as transactions produce it and watchers receive it.

use bytes::Bytes;

use crate::cold::Kept;
use crate::{Record, Revision};

/// A change as it was made: what was there before may have left the memory.
#[derive(Clone, Debug)]
pub(crate) struct Made {
    pub(crate) change: Change,
    pub(crate) previous: Option<Kept>,
}

/// What a key became.
#[derive(Clone, Debug)]
pub enum Change {
    /// It was put; [`Record::is_create`] tells whether a life began.
    Put(Record),
    /// It was deleted at this revision.
    Delete {
        /// The key.
        key: Bytes,
        /// The delete's own revision.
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
