//! Where the cache can continue a forwarded watch of one object that has no version or bookmarks.
//!
//! Such a watch may never have a second event, and its stream shows no progress. A client that leaks
//! them would fill an apiserver. Nothing here makes a request wait.

use std::sync::Arc;
use std::time::Instant;

use super::attempt::Attempt;
use crate::barrier::Barrier;
use crate::contents::Contents;
use crate::feed::Feed;

/// The revision above which the cache must send events to a client that has this version of its
/// object. The version may be years old, so no history is requested: an object that still has it
/// has had no event since.
pub(super) fn after_version(contents: &Contents, key: &str, version: u64) -> Option<u64> {
    // Read first, so that the object is known to be unchanged up to it. The newest revision itself
    // may be a transaction that has yet to reach the object.
    let complete = contents.revision().saturating_sub(1);
    let oldest = contents.oldest_revision();
    let cached = contents.get(key).map(|object| object.resource_version());
    if cached == Some(version) {
        return Some(version.max(complete).max(oldest));
    }
    (version >= oldest).then_some(version)
}

/// The same for a client that has had no event, and whose object was absent at `revision`, before the
/// watch was forwarded. The apiserver began its watch at some revision before it `responded`. That
/// revision does not matter if the object has stayed absent until a later check of the feed.
pub(super) fn after_silence(
    feed: &Feed,
    contents: &Contents,
    key: &str,
    revision: u64,
    responded: Instant,
) -> Option<u64> {
    let is_checked = barrier_of(feed, contents)?.has_passed_check_after(responded);
    (is_checked && contents.is_absent_since(key, revision)).then_some(revision)
}

/// Many silent watches do not wait for the feed's periodic check. They share further ones.
pub(super) fn note_silent_watch(feed: &Feed, now: Instant) {
    let barrier = feed
        .current()
        .and_then(|contents| barrier_of(feed, &contents));
    if let Some(barrier) = barrier.filter(|barrier| barrier.silent_watches.joins_burst(now)) {
        barrier.check_soon();
    }
}

/// `None` if the feed has other contents by now.
fn barrier_of(feed: &Feed, contents: &Contents) -> Option<Arc<Barrier>> {
    let data = feed.data()?;
    std::ptr::eq(Arc::as_ptr(&data.contents), contents).then_some(data.barrier)
}

impl Attempt<'_> {
    /// The cache's revision, if the read is of one object and the cache lacks that.
    pub(super) fn absent_at(&self) -> Option<u64> {
        let contents = self.feed()?.current()?;
        let revision = contents.revision();
        let selector = self.selector(&contents)?;
        let is_absent = contents.get(selector.single_key()?).is_none();
        is_absent.then_some(revision)
    }
}
