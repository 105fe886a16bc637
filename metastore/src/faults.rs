//! Known bugs of similar stores, injected on purpose to prove that the test suites detect them.
//!
//! This requires the `injected-faults` feature, which release builds reject. Without it, `injected`
//! is always `false` and the hooks compile to nothing. With it, a process has at most one bug,
//! chosen by name at startup, and at most one crash point.

#[cfg(feature = "injected-faults")]
mod crash_point;
mod step;

pub(crate) use step::Step;

#[cfg(all(feature = "injected-faults", not(debug_assertions)))]
compile_error!(
    "injected-faults breaks the store on purpose: build without it, or without --release"
);

/// A bug that can be injected. [`Fault::ALL`] has the names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A write is acknowledged before it is on disk, and lost in a crash (etcd 14370).
    ReplyBeforeSync,
    /// The first write after a crash reuses a revision (etcd 13766, 14685).
    RevisionReused,
    /// All writes of a batch report the revision of the last.
    BatchRevision,
    /// A failed compare uses a revision, as in `KubeBrain`.
    LostCompareTakes,
    /// A crash leaves half of a transaction.
    HalfOfTransaction,
    /// Progress is sent ahead of events (etcd 15220).
    ProgressAhead,
    /// A stream whose client is slow loses events (etcd 17529).
    SlowStreamLoses,
    /// A response comes twice.
    EventsTwice,
    /// Two events change places.
    EventsSwapped,
    /// A watch from a revision misses the first event.
    ResumeSkips,
    /// A watch that starts at the compact revision misses a delete there (etcd 19179).
    DeleteAtFloorLost,
    /// A delete event is never sent.
    DeleteLost,
    /// A crash loses the compact revision (etcd 17780).
    FloorForgotten,
    /// Compaction removes versions that are readable at the compact revision.
    FloorSweptAway,
    /// A watch that starts at a future revision is sent events from before it (etcd 20221).
    FutureWatchTold,
    /// A read returns stale data (etcd 20418).
    StaleRead,
    /// An event has the wrong previous value.
    WrongPrevious,
    /// An update looks like a create, as in `KubeBrain`.
    UpdateLooksNew,
    /// The events of a revision come in several responses.
    RevisionSplit,
    /// A watch gets events for keys outside its range.
    FilterLeaks,
    /// A lease's keys are deleted in separate revisions.
    ExpiryInParts,
    /// A key that moved to another lease is still deleted with the first.
    PutDoesNotDetach,
    /// A lease expires after half its TTL.
    LeaseEarly,
    /// A restart forgets leases.
    LeaseForgotten,
    /// A range's count covers only the page, as in `kine`.
    CountIsPage,
    /// The compaction error has the wrong message.
    WrongText,
}

impl Fault {
    /// All faults, with their names.
    pub const ALL: [(&'static str, Fault); 26] = [
        ("reply-before-sync", Fault::ReplyBeforeSync),
        ("revision-reused", Fault::RevisionReused),
        ("batch-revision", Fault::BatchRevision),
        ("lost-compare-takes-revision", Fault::LostCompareTakes),
        ("half-of-transaction", Fault::HalfOfTransaction),
        ("progress-ahead", Fault::ProgressAhead),
        ("slow-stream-loses", Fault::SlowStreamLoses),
        ("events-twice", Fault::EventsTwice),
        ("events-swapped", Fault::EventsSwapped),
        ("resume-skips", Fault::ResumeSkips),
        ("delete-at-floor-lost", Fault::DeleteAtFloorLost),
        ("delete-lost", Fault::DeleteLost),
        ("floor-forgotten", Fault::FloorForgotten),
        ("floor-swept-away", Fault::FloorSweptAway),
        ("future-watch-told", Fault::FutureWatchTold),
        ("stale-read", Fault::StaleRead),
        ("wrong-previous", Fault::WrongPrevious),
        ("update-looks-new", Fault::UpdateLooksNew),
        ("revision-split", Fault::RevisionSplit),
        ("filter-leaks", Fault::FilterLeaks),
        ("expiry-in-parts", Fault::ExpiryInParts),
        ("put-does-not-detach", Fault::PutDoesNotDetach),
        ("lease-early", Fault::LeaseEarly),
        ("lease-forgotten", Fault::LeaseForgotten),
        ("count-is-page", Fault::CountIsPage),
        ("wrong-text", Fault::WrongText),
    ];

    /// Looks up a fault by name.
    #[must_use]
    pub fn named(name: &str) -> Option<Fault> {
        let found = Fault::ALL.iter().find(|(known, _)| *known == name);
        found.map(|(_, fault)| *fault)
    }
}

#[cfg(feature = "injected-faults")]
pub use crash_point::die_at;
#[cfg(feature = "injected-faults")]
pub(crate) use crash_point::{changing, is_ahead, reached};
#[cfg(feature = "injected-faults")]
pub use on::inject;
#[cfg(feature = "injected-faults")]
pub(crate) use on::{held_back, injected, now_and_then, stale};

#[cfg(not(feature = "injected-faults"))]
pub(crate) use off::{held_back, injected, now_and_then, reached, stale};

/// The hooks without fault injection, which do nothing.
#[cfg(not(feature = "injected-faults"))]
mod off {
    use std::sync::Arc;

    use super::{Fault, Step};

    #[inline]
    pub(crate) const fn reached(_step: Step) {}

    #[inline]
    pub(crate) const fn injected(_fault: Fault) -> bool {
        false
    }

    #[inline]
    pub(crate) const fn now_and_then(_fault: Fault) -> bool {
        false
    }

    #[inline]
    pub(crate) fn stale<T>(view: Arc<T>) -> Arc<T> {
        view
    }

    #[inline]
    pub(crate) const fn held_back(_frame: &[u8], _at: u64) -> Option<(Vec<u8>, u64)> {
        None
    }
}

/// The hooks with fault injection.
#[cfg(feature = "injected-faults")]
mod on {
    use std::any::Any;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::sync::{Arc, OnceLock};

    use parking_lot::Mutex;

    use super::Fault;

    static CHOSEN: OnceLock<Fault> = OnceLock::new();
    static CALLS: AtomicU64 = AtomicU64::new(0);
    static FRAME: Mutex<Option<(Vec<u8>, u64)>> = Mutex::new(None);
    static VIEW: Mutex<Option<Arc<dyn Any + Send + Sync>>> = Mutex::new(None);

    /// An intermittent fault affects one in this many calls.
    const EVERY: u64 = 10;

    /// Enables a fault for this process. Only the first call has an effect.
    pub fn inject(fault: Fault) {
        let _earlier = CHOSEN.set(fault);
    }

    /// Whether this fault is enabled.
    pub(crate) fn injected(fault: Fault) -> bool {
        CHOSEN.get() == Some(&fault)
    }

    /// Whether this fault is enabled, but true only once per [`EVERY`] calls.
    pub(crate) fn now_and_then(fault: Fault) -> bool {
        injected(fault) && CALLS.fetch_add(1, Ordering::Relaxed).is_multiple_of(EVERY)
    }

    /// Returns the view, or occasionally an older one if stale reads are injected.
    pub(crate) fn stale<T: Send + Sync + 'static>(view: Arc<T>) -> Arc<T> {
        if !injected(Fault::StaleRead) {
            return view;
        }
        let mut kept = VIEW.lock();
        let old = kept.clone().and_then(|old| old.downcast::<T>().ok());
        if now_and_then(Fault::StaleRead) {
            *kept = Some(Arc::clone(&view) as Arc<dyn Any + Send + Sync>);
            return old.unwrap_or(view);
        }
        view
    }

    /// Delays each frame's write by one: returns the previous frame to write instead of this one.
    pub(crate) fn held_back(frame: &[u8], at: u64) -> Option<(Vec<u8>, u64)> {
        if !injected(Fault::ReplyBeforeSync) {
            return None;
        }
        let now = (frame.to_vec(), at);
        Some(FRAME.lock().replace(now).unwrap_or((Vec::new(), at)))
    }
}
