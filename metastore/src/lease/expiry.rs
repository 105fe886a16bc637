//! Lease deadlines, in a heap. The caller supplies the time.
//!
//! A renewal changes only the lease's deadline. If its heap entry comes up early, it is pushed
//! again with the new one, so the heap does not grow with renewals.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::time::{Duration, Instant};

use crate::LeaseId;
use crate::faults::{Fault, injected};

#[derive(Clone, Copy, Debug)]
struct Term {
    ttl: Duration,
    deadline: Instant,
    /// It has expired, and the sequencer is about to delete its keys.
    is_due: bool,
}

/// When to check whether a lease has expired. Entries are ordered by time first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HeapEntry {
    at: Instant,
    id: LeaseId,
}

/// Deadlines of all durable leases.
#[derive(Debug, Default)]
pub(crate) struct Expiry {
    terms: HashMap<LeaseId, Term>,
    /// Invariant: each lease that is not due has an entry, no later than its deadline.
    heap: BinaryHeap<Reverse<HeapEntry>>,
}

impl Expiry {
    pub(crate) fn grant(&mut self, id: LeaseId, ttl: Duration, now: Instant) {
        let expires_early = injected(Fault::LeaseEarly);
        let deadline = now + if expires_early { ttl / 2 } else { ttl };
        let term = Term {
            ttl,
            deadline,
            is_due: false,
        };
        self.terms.insert(id, term);
        self.heap.push(Reverse(HeapEntry { at: deadline, id }));
    }

    /// Restarts the TTL, or returns `None` if the lease is unknown or has expired.
    pub(crate) fn renew(&mut self, id: LeaseId, now: Instant) -> Option<Duration> {
        let term = self.terms.get_mut(&id).filter(|term| !term.is_due)?;
        term.deadline = now + term.ttl;
        Some(term.ttl)
    }

    /// The remaining TTL.
    pub(crate) fn remaining(&self, id: LeaseId, now: Instant) -> Option<Duration> {
        let term = self.terms.get(&id)?;
        Some(term.deadline.saturating_duration_since(now))
    }

    /// Forgets a lease that was revoked.
    pub(crate) fn forget(&mut self, id: LeaseId) {
        self.terms.remove(&id);
    }

    /// Returns up to `limit` expired leases. Each is returned once, unless [`Expiry::postpone`] is
    /// called.
    pub(crate) fn due(&mut self, now: Instant, limit: usize) -> Vec<LeaseId> {
        let mut due = Vec::new();
        while due.len() < limit {
            let Some(Reverse(HeapEntry { at, id })) = self.heap.peek().copied() else {
                break;
            };
            if at > now {
                break;
            }
            self.heap.pop();
            match self.terms.get_mut(&id) {
                Some(term) if term.is_due => {}
                Some(term) if term.deadline > now => {
                    let at = term.deadline;
                    self.heap.push(Reverse(HeapEntry { at, id }));
                }
                Some(term) => {
                    term.is_due = true;
                    due.push(id);
                }
                None => {}
            }
        }
        due
    }

    /// Retries an expiry at `until`, because it could not be written now.
    pub(crate) fn postpone(&mut self, id: LeaseId, until: Instant) {
        if let Some(term) = self.terms.get_mut(&id).filter(|term| term.is_due) {
            term.is_due = false;
            self.heap.push(Reverse(HeapEntry { at: until, id }));
        }
    }

    /// The next time at which a lease may expire, or `None` without leases.
    pub(crate) fn next(&self) -> Option<Instant> {
        self.heap.peek().map(|Reverse(entry)| entry.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(10);

    #[test]
    fn a_renewed_lease_outlives_its_first_deadline() {
        let start = Instant::now();
        let mut expiry = Expiry::default();
        expiry.grant(LeaseId(1), TTL, start);
        expiry.grant(LeaseId(2), TTL, start);
        assert_eq!(expiry.renew(LeaseId(1), start + TTL / 2), Some(TTL));
        assert_eq!(expiry.due(start + TTL, 10), [LeaseId(2)]);
        assert_eq!(expiry.due(start + TTL, 10), [], "each is handed out once");
        assert_eq!(expiry.renew(LeaseId(2), start + TTL), None, "it is ending");
        assert_eq!(expiry.next(), Some(start + TTL * 3 / 2));
        assert_eq!(expiry.due(start + TTL * 3 / 2, 10), [LeaseId(1)]);
    }

    #[test]
    fn postponed_lease_expires_again_and_revoked_one_does_not() {
        let start = Instant::now();
        let mut expiry = Expiry::default();
        expiry.grant(LeaseId(1), TTL, start);
        expiry.grant(LeaseId(2), TTL, start);
        expiry.forget(LeaseId(2));
        assert_eq!(expiry.due(start + TTL, 10), [LeaseId(1)]);
        expiry.postpone(LeaseId(1), start + TTL * 2);
        assert_eq!(expiry.due(start + TTL, 10), []);
        assert_eq!(expiry.due(start + TTL * 2, 10), [LeaseId(1)]);
    }
}
