//! What contents learn about the time before their list.

use super::{Change, Contents};

impl Contents {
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

    /// Whether the history shows that no object has had this key from `revision` on.
    pub(crate) fn is_absent_since(&self, key: &str, revision: u64) -> bool {
        let state = self.state.read();
        let position = state.ring.position_above(revision);
        let changes = position.and_then(|position| state.ring.since(position));
        // One that was created and is gone again has been deleted.
        let is_deletion = |change: &Change| {
            change.new.is_none() && change.old.as_ref().is_some_and(|old| *old.key == *key)
        };
        revision <= state.revision
            && state.store.objects().get(key).is_none()
            && changes.is_some_and(|mut changes| !changes.any(is_deletion))
    }

    /// Whether `revision` is known not to be a transaction of several objects.
    pub(crate) fn has_one_change_at_most(&self, revision: u64) -> bool {
        let is_complete = self.resume_revision() >= revision;
        let changes = self.changes(revision - 1, revision);
        is_complete && changes.is_some_and(|changes| changes.len() <= 1)
    }
}
