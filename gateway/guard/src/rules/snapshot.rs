//! What the rules see of the watch cache.

use std::borrow::Cow;

use super::object::Labelled;

/// The cached objects of one resource at one revision.
pub trait Snapshot: Send + Sync {
    /// Changes whenever an object does.
    fn revision(&self) -> u64;

    /// One object as JSON.
    fn json(&self, namespace: &str, name: &str) -> Option<Cow<'_, [u8]>>;

    /// Whether an object has a `deletionTimestamp`; `None` unless it exists with this UID.
    fn is_terminating(&self, namespace: &str, name: &str, uid: &str) -> Option<bool>;

    /// Visits every object.
    fn each(&self, visit: &mut dyn FnMut(&dyn Labelled));

    /// The namespaces and names of the objects that changed after `revision`, if still known.
    fn changed_since(&self, revision: u64) -> Option<Vec<(String, String)>>;
}
