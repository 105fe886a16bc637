//! What a feed remembers when no apiserver has the history to resume it.
//!
//! Events between its last revision and the next list are unknown. Equal lists would not rule them
//! out, because an object can be created and deleted in between. Only a watch of one object that
//! both lists have, byte for byte and so with the same version, has provably missed nothing.

use std::hash::BuildHasher as _;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::quality::RandomState;
use sluice_core::runtime::clock;

use super::source::blocking;
use crate::budget::{Budget, Charge, Use};
use crate::contents::Contents;
use crate::selector::Selector;

/// Several times the longest pause of an informer between two attempts.
const KEEP_FOR: Duration = Duration::from_secs(300);

pub(crate) struct Gap {
    /// The history of the contents before the gap. No apiserver resumes from its end.
    before: RangeInclusive<u64>,
    /// Of their objects, sorted.
    digests: Vec<u64>,
    hasher: RandomState,
    began: Instant,
    _charge: Charge,
}

impl Gap {
    pub(super) async fn after(contents: &Contents, budget: &Arc<Budget>) -> Option<Arc<Self>> {
        let (objects, revision) = contents.objects()?;
        let hasher = RandomState::default();
        let digesting = blocking(move || {
            let digests = objects.values().map(|it| hasher.hash_one(it.stored.read()));
            let mut digests: Vec<u64> = digests.collect();
            digests.sort_unstable();
            Ok((digests, hasher))
        });
        let (digests, hasher) = digesting.await.ok()?;
        let mut charge = budget.charge(Use::Retained);
        charge.add(size_of_val(&*digests) as u64);
        Some(Arc::new(Gap {
            before: contents.oldest_revision()..=revision,
            digests,
            hasher,
            began: clock::now(),
            _charge: charge,
        }))
    }

    pub(super) fn is_old(&self, now: Instant) -> bool {
        now > self.began + KEEP_FOR
    }

    /// The last revision before it.
    pub(crate) fn start(&self) -> u64 {
        *self.before.end()
    }

    /// For a watch that has had every event up to `seen`, the revision of the new `contents` up to
    /// which it has missed nothing. `None` if its client must list again.
    pub(crate) fn cross(&self, contents: &Contents, selector: &Selector, seen: u64) -> Option<u64> {
        if contents.has_revision(seen) {
            return Some(seen);
        }
        // Read first, so that the object is known to be unchanged up to it.
        let revision = contents.revision();
        let object = contents.get(selector.single_key()?)?;
        let digest = self.hasher.hash_one(object.stored.read());
        let is_unchanged = self.before.contains(&seen)
            && object.resource_version() <= seen
            && self.digests.binary_search(&digest).is_ok();
        is_unchanged.then_some(revision)
    }
}
