//! The store's guarantees, and the report of their violations.

use std::collections::BTreeMap;
use std::fmt;

/// How many violations of one guarantee are stored. The rest are only counted, because one bug can
/// affect hundreds of responses.
const MAX_EXAMPLES: usize = 4;

/// A guarantee of the store. `Display` prints its name, and [`Guarantee::sentence`] describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the sentences are the documentation")]
pub enum Guarantee {
    AcknowledgedWrites,
    RevisionUnique,
    OwnRevision,
    Dense,
    WriteOrigin,
    Responses,
    Paging,
    Refusals,
    RealTime,
    RestartRevision,
    LeaseAtomic,
    LeaseDetach,
    LeaseEarly,
    LeaseEnds,
    LeaseSurvives,
    CompactionFloor,
    WatchOrdered,
    WatchUnique,
    WatchAtomic,
    WatchReliable,
    WatchResumable,
    WatchBookmarkable,
    WatchFilter,
    WatchPrevKv,
    WatchCreate,
}

impl Guarantee {
    /// Every guarantee.
    pub const ALL: [Guarantee; 25] = [
        Guarantee::AcknowledgedWrites,
        Guarantee::RevisionUnique,
        Guarantee::OwnRevision,
        Guarantee::Dense,
        Guarantee::WriteOrigin,
        Guarantee::Responses,
        Guarantee::Paging,
        Guarantee::Refusals,
        Guarantee::RealTime,
        Guarantee::RestartRevision,
        Guarantee::LeaseAtomic,
        Guarantee::LeaseDetach,
        Guarantee::LeaseEarly,
        Guarantee::LeaseEnds,
        Guarantee::LeaseSurvives,
        Guarantee::CompactionFloor,
        Guarantee::WatchOrdered,
        Guarantee::WatchUnique,
        Guarantee::WatchAtomic,
        Guarantee::WatchReliable,
        Guarantee::WatchResumable,
        Guarantee::WatchBookmarkable,
        Guarantee::WatchFilter,
        Guarantee::WatchPrevKv,
        Guarantee::WatchCreate,
    ];

    /// Its name and its description.
    #[must_use]
    pub fn parts(self) -> (&'static str, &'static str) {
        match self {
            Guarantee::AcknowledgedWrites => (
                "acknowledged-writes",
                "an acknowledged write is in the history, complete and at its revision",
            ),
            Guarantee::RevisionUnique => ("revision-unique", "no revision is given to two writes"),
            Guarantee::OwnRevision => (
                "own-revision",
                "the response to a write carries the revision of that write",
            ),
            Guarantee::Dense => (
                "dense",
                "each effective write takes the next revision; reads and failed compares take none",
            ),
            Guarantee::WriteOrigin => (
                "write-origin",
                "each revision comes from one request or one lease expiry",
            ),
            Guarantee::Responses => (
                "responses",
                "a response equals the model's at the response's revision",
            ),
            Guarantee::Paging => (
                "paging",
                "count covers the whole range, limit is obeyed, and more reports truncation",
            ),
            Guarantee::Refusals => (
                "refusals",
                "a request is rejected only for a valid reason, with etcd's code and message",
            ),
            Guarantee::RealTime => (
                "real-time",
                "no response is older than one that completed before its request was sent",
            ),
            Guarantee::RestartRevision => (
                "restart-revision",
                "the revision never decreases across a restart",
            ),
            Guarantee::LeaseAtomic => (
                "lease-atomic",
                "an expired or revoked lease deletes all its keys in one revision",
            ),
            Guarantee::LeaseDetach => (
                "lease-detach",
                "a key that moves to another lease is not deleted with the former one",
            ),
            Guarantee::LeaseEarly => ("lease-early", "no lease expires before its TTL has passed"),
            Guarantee::LeaseEnds => (
                "lease-ends",
                "a lease that is not renewed expires soon after its TTL",
            ),
            Guarantee::LeaseSurvives => ("lease-survives", "a lease survives a restart"),
            Guarantee::CompactionFloor => (
                "compaction-floor",
                "only reads below the compact revision are rejected, and it never decreases",
            ),
            Guarantee::WatchOrdered => (
                "watch-ordered",
                "events arrive in revision order, and in write order within a revision",
            ),
            Guarantee::WatchUnique => ("watch-unique", "no event arrives twice"),
            Guarantee::WatchAtomic => (
                "watch-atomic",
                "the events of one revision arrive in one response",
            ),
            Guarantee::WatchReliable => (
                "watch-reliable",
                "no event is skipped between two delivered events",
            ),
            Guarantee::WatchResumable => (
                "watch-resumable",
                "a watch begins with the first event at or after its start",
            ),
            Guarantee::WatchBookmarkable => (
                "watch-bookmarkable",
                "a progress notification is followed by no event at or before its revision",
            ),
            Guarantee::WatchFilter => (
                "watch-filter",
                "only events of the requested range and types arrive",
            ),
            Guarantee::WatchPrevKv => (
                "watch-prev-kv",
                "the previous value is the key's value before the event",
            ),
            Guarantee::WatchCreate => (
                "watch-create",
                "create revision and version match the key's latest creation",
            ),
        }
    }

    /// Its description.
    #[must_use]
    pub fn sentence(self) -> &'static str {
        self.parts().1
    }
}

impl fmt::Display for Guarantee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.parts().0)
    }
}

/// One violation of a guarantee.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The violated guarantee.
    pub guarantee: Guarantee,
    /// The operations and revisions involved.
    pub what: String,
}

/// The violations that a check found.
#[derive(Clone, Debug, Default)]
pub struct Report {
    examples: BTreeMap<Guarantee, Vec<Violation>>,
    counts: BTreeMap<Guarantee, usize>,
}

impl Report {
    pub(super) fn add(&mut self, guarantee: Guarantee, what: impl Into<String>) {
        *self.counts.entry(guarantee).or_default() += 1;
        let examples = self.examples.entry(guarantee).or_default();
        if examples.len() < MAX_EXAMPLES {
            let what = what.into();
            examples.push(Violation { guarantee, what });
        }
    }

    /// Whether there are no violations.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.counts.is_empty()
    }

    /// The violated guarantees.
    #[must_use]
    pub fn broken(&self) -> Vec<Guarantee> {
        self.counts.keys().copied().collect()
    }

    /// Whether this guarantee was violated.
    #[must_use]
    pub fn has(&self, guarantee: Guarantee) -> bool {
        self.counts.contains_key(&guarantee)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_clean() {
            return f.write_str("no guarantee was violated");
        }
        for (guarantee, count) in &self.counts {
            writeln!(f, "{guarantee} ({}): {count} times", guarantee.sentence())?;
            for violation in self.examples.get(guarantee).into_iter().flatten() {
                writeln!(f, "    {}", violation.what)?;
            }
        }
        Ok(())
    }
}
