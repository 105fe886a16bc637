//! What changed, in revision order, for those who watch.

use crate::{KeyRange, Record, Revision};

mod catch_up;
mod watcher;

pub use crate::change::Change;
pub use watcher::{Bell, Watcher};

/// One change of one key.
#[derive(Clone, Debug)]
pub struct Event {
    /// What it became, or that it went.
    pub change: Change,
    /// What it was before, when known and asked for.
    pub previous: Option<Record>,
}

/// What to watch.
#[derive(Clone, Debug)]
pub struct Watch {
    /// The keys.
    pub range: KeyRange,
    /// The first revision wanted; `None` is the next one to come. It may lie in the future.
    pub start: Option<Revision>,
    /// Whether events carry what was there before. Events at or below the floor that held when the
    /// watch began come without it, as from etcd.
    pub want_previous: bool,
}

/// What a watcher is handed: whole revisions, never a part of one.
#[derive(Clone, Debug)]
pub struct EventBatch {
    /// Events of one or more whole revisions, in order; may be empty when none matched.
    pub events: Vec<Event>,
    /// Every event of the watch up to here is in this batch or one before it.
    pub through: Revision,
}
