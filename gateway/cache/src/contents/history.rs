//! What contents learn about the time before their list.

use std::sync::atomic::Ordering;

use super::{Change, Contents};

impl Contents {
    /// Whether the cluster is known not to have been restored since `revision`.
    pub(crate) fn descends_from(&self, revision: u64) -> bool {
        revision >= self.oldest_ancestor.load(Ordering::Acquire)
    }

    pub(crate) fn note_ancestor(&self, revision: u64) {
        self.oldest_ancestor.fetch_min(revision, Ordering::AcqRel);
    }

    /// False once the history is as long as its limits allow.
    pub(crate) fn can_prepend_history(&self) -> bool {
        !self.state.read().ring.has_dropped()
    }

    /// Takes all changes from `revision` up to the oldest revision so far. Returns whether they fit.
    pub(crate) fn prepend_history(&self, revision: u64, changes: Vec<Change>) -> bool {
        let ring = &mut self.state.write().ring;
        if !ring.has_dropped() {
            ring.prepend(revision, changes);
        }
        ring.floor() <= revision
    }

    /// Whether `revision` is known not to be a transaction of several objects.
    pub(crate) fn has_one_change_at_most(&self, revision: u64) -> bool {
        let is_complete = self.resume_revision() >= revision;
        let changes = self.changes(revision - 1, revision);
        is_complete && changes.is_some_and(|changes| changes.len() <= 1)
    }
}
