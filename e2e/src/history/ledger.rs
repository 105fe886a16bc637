//! Merges acknowledged writes and the recorder's events into one sequence of revisions, each with
//! its changes and its origin.
//!
//! ```text
//! acknowledged, seen       both must describe the same change
//! acknowledged, not seen   a watch bug if the recorder got past it, else a lost write
//! not acknowledged, seen   a request with an unknown outcome, or a lease expiry
//! neither                  a gap in the revisions
//! ```

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::guarantee::{Guarantee, Report};
use super::model::Model;
use super::record::{Call, Event, History, Op, Request, ResponseBody, Txn};

/// What caused a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The call at this index of the history.
    Call(usize),
    /// A lease expired, or its revocation was not acknowledged.
    LeaseEnd(i64),
    /// No valid cause. This has been reported as a violation.
    Unexplained,
}

/// One revision.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) revision: i64,
    /// The expected events, with previous values.
    pub(super) events: Vec<Event>,
    pub(super) origin: Origin,
    /// When the first watch received it.
    pub(super) seen_at: Option<u64>,
}

/// Every revision from 2 on. Revision 1 is the empty store.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) entries: Vec<Entry>,
    /// The revision of each write that was matched to one, by call index.
    pub(super) write_revisions: HashMap<usize, i64>,
}

impl Ledger {
    /// The newest revision.
    pub(super) fn last(&self) -> i64 {
        self.entries.last().map_or(1, |entry| entry.revision)
    }

    /// The entry of a revision.
    pub(super) fn at(&self, revision: i64) -> Option<&Entry> {
        let index = usize::try_from(revision.checked_sub(2)?).ok()?;
        self.entries.get(index)
    }

    pub(super) fn build(history: &History, report: &mut Report) -> Ledger {
        let mut builder = Builder::new(history, report);
        builder.index_writes();
        for revision in 2..=builder.last() {
            builder.resolve(revision);
        }
        builder.ledger
    }
}

/// The recorder's events of one revision.
struct Seen {
    events: Vec<Event>,
}

struct Builder<'a> {
    history: &'a History,
    report: &'a mut Report,
    seen: BTreeMap<i64, Seen>,
    /// When any watch first received each revision.
    seen_at: HashMap<i64, u64>,
    /// The revisions at which the recorder saw each value put.
    values: HashMap<&'a str, Vec<i64>>,
    /// The highest revision that the recorder reached.
    recorder_revision: i64,
    acks: BTreeMap<i64, Vec<usize>>,
    /// Acknowledged revocations by revision. Only the model knows whether they deleted any keys.
    revokes: HashMap<i64, Vec<usize>>,
    /// Calls with an unknown outcome that have not been matched to a revision yet.
    unknown: Vec<usize>,
    model: Model,
    /// The leases that each key was attached to earlier.
    former_leases: HashMap<String, BTreeSet<i64>>,
    ledger: Ledger,
}

impl<'a> Builder<'a> {
    fn new(history: &'a History, report: &'a mut Report) -> Self {
        let mut builder = Builder {
            history,
            report,
            seen: BTreeMap::new(),
            seen_at: HashMap::new(),
            values: HashMap::new(),
            recorder_revision: 1,
            acks: BTreeMap::new(),
            revokes: HashMap::new(),
            unknown: Vec::new(),
            model: Model::default(),
            former_leases: HashMap::new(),
            ledger: Ledger::default(),
        };
        builder.index_events();
        builder
    }

    /// Indexes the watches' events by revision.
    fn index_events(&mut self) {
        for log in &self.history.watches {
            for response in &log.responses {
                if log.is_recorder && (response.is_progress() || !response.events.is_empty()) {
                    let last = response.events.iter().map(|event| event.kv.modified).max();
                    self.recorder_revision = self
                        .recorder_revision
                        .max(last.unwrap_or(response.revision));
                }
                for event in &response.events {
                    let revision = event.kv.modified;
                    let at = self.seen_at.entry(revision).or_insert(response.at);
                    *at = response.at.min(*at);
                    if log.is_recorder {
                        let events = Vec::new();
                        let seen = self.seen.entry(revision).or_insert(Seen { events });
                        // A duplicate event is a watch bug, which the watch check reports.
                        if !seen.events.iter().any(|known| known.kv.key == event.kv.key) {
                            seen.events.push(event.clone());
                            if !event.is_delete {
                                let revisions = self.values.entry(&event.kv.value).or_default();
                                revisions.push(revision);
                            }
                        }
                    }
                }
            }
        }
    }

    /// Indexes acknowledged writes by the revision at which they were seen, and reports those whose
    /// response has another revision.
    fn index_writes(&mut self) {
        for (index, call) in self.history.calls.iter().enumerate() {
            if call.is_unknown() {
                self.unknown.push(index);
            }
            let Some(reply) = call.reply() else { continue };
            if matches!(call.request, Request::Revoke { .. }) {
                self.revokes.entry(reply.revision).or_default().push(index);
            }
            if !reply.answer.is_effective() {
                continue;
            }
            let seen = put_value(&call.request, &reply.answer)
                .and_then(|value| self.values.get(value))
                .filter(|seen| !seen.contains(&reply.revision));
            let actual = match seen.and_then(|seen| seen.first()) {
                Some(actual) => {
                    let what = format!("{call}: the history has this write at {actual}");
                    self.report.add(Guarantee::OwnRevision, what);
                    *actual
                }
                None => reply.revision,
            };
            self.acks.entry(actual).or_default().push(index);
        }
    }

    fn last(&self) -> i64 {
        let acknowledged = self.acks.keys().next_back().copied().unwrap_or(1);
        let seen = self.seen.keys().next_back().copied().unwrap_or(1);
        acknowledged.max(seen)
    }

    fn call(&self, index: usize) -> Option<&'a Call> {
        self.history.calls.get(index)
    }

    /// The events that a call would produce on the model's current state.
    fn changes(&self, index: usize) -> Option<Vec<Event>> {
        let (events, _) = self.model.run(&self.call(index)?.request)?;
        Some(events)
    }

    fn resolve(&mut self, revision: i64) {
        let mut acks = self.acks.remove(&revision).unwrap_or_default();
        if acks.is_empty() {
            let revokes = self.revokes.get(&revision).into_iter().flatten();
            let has_effect =
                |index: &usize| self.changes(*index).is_some_and(|all| !all.is_empty());
            acks.extend(revokes.copied().find(has_effect));
        }
        let seen = self.seen.remove(&revision).map(|seen| seen.events);
        let (events, origin) = match (acks.as_slice(), seen) {
            ([], None) => {
                let what =
                    format!("revision {revision} has neither an acknowledged write nor an event");
                self.report.add(Guarantee::Dense, what);
                (Vec::new(), Origin::Unexplained)
            }
            ([], Some(seen)) => self.resolve_unacknowledged(revision, seen),
            ([one], seen) => self.resolve_acknowledged(revision, *one, seen),
            (many, seen) => self.resolve_conflict(revision, many, seen),
        };
        let events: Vec<Event> = events
            .iter()
            .map(|event| self.model.complete(event, revision))
            .collect();
        for prev in events.iter().filter_map(|event| event.prev.as_ref()) {
            let former_leases = self.former_leases.entry(prev.key.clone()).or_default();
            former_leases.insert(prev.lease);
        }
        self.model.apply(revision, &events);
        if let Origin::Call(index) = origin {
            self.ledger.write_revisions.insert(index, revision);
        }
        self.ledger.entries.push(Entry {
            revision,
            events,
            origin,
            seen_at: self.seen_at.get(&revision).copied(),
        });
    }

    /// Resolves a revision at which exactly one write was acknowledged.
    fn resolve_acknowledged(
        &mut self,
        revision: i64,
        index: usize,
        seen: Option<Vec<Event>>,
    ) -> (Vec<Event>, Origin) {
        let Some(call) = self.call(index) else {
            return (seen.unwrap_or_default(), Origin::Unexplained);
        };
        let expected = self.changes(index).filter(|events| !events.is_empty());
        let Some(expected) = expected else {
            let what = format!(
                "{call}: it changes nothing in the model at revision {}",
                revision - 1
            );
            self.report.add(Guarantee::Responses, what);
            return (seen.unwrap_or_default(), Origin::Unexplained);
        };
        let Some(seen) = seen else {
            if revision > self.recorder_revision {
                let recorder_revision = self.recorder_revision;
                let what = format!("{call}: the store's history ends at {recorder_revision}");
                self.report.add(Guarantee::AcknowledgedWrites, what);
            }
            // If the recorder skipped it, the watch check reports that.
            return (expected, Origin::Call(index));
        };
        if are_same_changes(&expected, &seen) {
            return (expected, Origin::Call(index));
        }
        if let Request::Revoke { id } = call.request {
            return self.report_bad_lease_end(revision, Some(id), seen);
        }
        let what = format!("{call}: the history has {}", list(&seen));
        self.report.add(Guarantee::AcknowledgedWrites, what);
        if let Some(other) = self.find_unknown_call(revision, &seen) {
            let other = self.call(other).map(Call::to_string).unwrap_or_default();
            let what = format!("revision {revision} was given to {call} and to {other}");
            self.report.add(Guarantee::RevisionUnique, what);
        }
        // If the watch saw only a part of the write, continue with the complete write.
        let is_part = seen
            .iter()
            .all(|one| expected.iter().any(|all| is_same_change(one, all)));
        if is_part {
            (expected, Origin::Call(index))
        } else {
            (seen, Origin::Unexplained)
        }
    }

    /// Resolves a revision at which several writes were acknowledged.
    fn resolve_conflict(
        &mut self,
        revision: i64,
        acks: &[usize],
        seen: Option<Vec<Event>>,
    ) -> (Vec<Event>, Origin) {
        let calls: Vec<String> = acks
            .iter()
            .filter_map(|index| self.call(*index))
            .map(Call::to_string)
            .collect();
        let what = format!(
            "revision {revision} was given to {}",
            calls.join(" and to ")
        );
        self.report.add(Guarantee::RevisionUnique, what);
        // Continue with the write that the events match, to avoid follow-up violations.
        let is_match = |index: &&usize| match (&seen, self.changes(**index)) {
            (Some(seen), Some(expected)) => are_same_changes(&expected, seen),
            _ => false,
        };
        let winner = acks.iter().find(is_match).or(acks.first()).copied();
        for index in acks.iter().filter(|index| Some(**index) != winner) {
            let Some(call) = self.call(*index) else {
                continue;
            };
            let value = call
                .reply()
                .and_then(|r| put_value(&call.request, &r.answer));
            if value.is_some_and(|value| !self.values.contains_key(value)) {
                let what = format!("{call}: it is missing from the history");
                self.report.add(Guarantee::AcknowledgedWrites, what);
            }
        }
        match winner {
            Some(winner) => self.resolve_acknowledged(revision, winner, seen),
            None => (seen.unwrap_or_default(), Origin::Unexplained),
        }
    }

    /// Resolves a revision at which no write was acknowledged.
    fn resolve_unacknowledged(&mut self, revision: i64, seen: Vec<Event>) -> (Vec<Event>, Origin) {
        if let Some(found) = self.find_unknown_call(revision, &seen) {
            self.unknown.retain(|index| *index != found);
            return (seen, Origin::Call(found));
        }
        if seen.iter().all(|event| event.is_delete) {
            let lease = |event: &Event| self.model.get(&event.kv.key).map(|kv| kv.lease);
            let leases: BTreeSet<i64> = seen.iter().filter_map(lease).filter(|l| *l != 0).collect();
            for lease in leases {
                if self.is_end_of(lease, &seen) {
                    return (seen, Origin::LeaseEnd(lease));
                }
            }
            return self.report_bad_lease_end(revision, None, seen);
        }
        let what = format!("no request explains revision {revision}: {}", list(&seen));
        self.report.add(Guarantee::WriteOrigin, what);
        (seen, Origin::Unexplained)
    }

    /// Finds a call with an unknown outcome that could have produced these events.
    fn find_unknown_call(&self, revision: i64, seen: &[Event]) -> Option<usize> {
        let at = self.seen_at.get(&revision).copied().unwrap_or(u64::MAX);
        let is_match = |index: &usize| {
            let was_sent = self.call(*index).is_some_and(|call| call.began < at);
            was_sent
                && self
                    .changes(*index)
                    .is_some_and(|expected| are_same_changes(&expected, seen))
        };
        self.unknown.iter().copied().find(is_match)
    }

    fn is_end_of(&self, lease: i64, seen: &[Event]) -> bool {
        let keys = self.model.on_lease(lease);
        let keys = keys.iter().map(|kv| kv.key.as_str());
        keys.eq(seen.iter().map(|event| event.kv.key.as_str()))
    }

    /// Reports deletes that do not match the keys of a lease exactly.
    fn report_bad_lease_end(
        &mut self,
        revision: i64,
        lease: Option<i64>,
        seen: Vec<Event>,
    ) -> (Vec<Event>, Origin) {
        let current_lease = |event: &Event| self.model.get(&event.kv.key).map_or(0, |kv| kv.lease);
        let was_attached = |event: &Event, lease: i64| {
            let former_leases = self.former_leases.get(&event.kv.key);
            current_lease(event) != lease
                && former_leases.is_some_and(|former_leases| former_leases.contains(&lease))
        };
        let former_leases = seen
            .iter()
            .filter_map(|event| self.former_leases.get(&event.kv.key));
        let candidates: BTreeSet<i64> = seen
            .iter()
            .map(current_lease)
            .chain(former_leases.flatten().copied())
            .chain(lease)
            .filter(|lease| *lease != 0)
            .collect();
        for lease in candidates {
            let strays: Vec<&Event> = seen.iter().filter(|e| current_lease(e) != lease).collect();
            if !strays.is_empty() && strays.iter().all(|event| was_attached(event, lease)) {
                let stray = strays.first().map_or("", |event| event.kv.key.as_str());
                let what = format!(
                    "revision {revision} ends lease {lease} and deletes {stray}, which was detached from it"
                );
                self.report.add(Guarantee::LeaseDetach, what);
                return (seen, Origin::LeaseEnd(lease));
            }
            if strays.is_empty() {
                let keys = self.model.on_lease(lease).len();
                let what = format!(
                    "revision {revision} ends lease {lease}, which has {keys} keys, with {}",
                    list(&seen)
                );
                self.report.add(Guarantee::LeaseAtomic, what);
                return (seen, Origin::Unexplained);
            }
        }
        let what = format!("no request explains revision {revision}: {}", list(&seen));
        self.report.add(Guarantee::WriteOrigin, what);
        (seen, Origin::Unexplained)
    }
}

/// Whether two events are the same change, ignoring their revisions and versions.
fn is_same_change(one: &Event, two: &Event) -> bool {
    one.is_delete == two.is_delete
        && one.kv.key == two.kv.key
        && (one.is_delete || (one.kv.value == two.kv.value && one.kv.lease == two.kv.lease))
}

fn are_same_changes(one: &[Event], two: &[Event]) -> bool {
    one.len() == two.len()
        && one
            .iter()
            .zip(two)
            .all(|(one, two)| is_same_change(one, two))
}

fn list(events: &[Event]) -> String {
    let events: Vec<String> = events.iter().map(Event::to_string).collect();
    format!("[{}]", events.join(", "))
}

/// The first value that a write put, in the branch that it took. Values are unique, so this
/// identifies the write.
fn put_value<'r>(request: &'r Request, answer: &ResponseBody) -> Option<&'r str> {
    match request {
        Request::Put(put) if !put.ignore_value => Some(&put.value),
        Request::Txn(txn) => txn_value(txn, answer),
        _ => None,
    }
}

fn txn_value<'r>(txn: &'r Txn, answer: &ResponseBody) -> Option<&'r str> {
    let ResponseBody::Txn { succeeded, answers } = answer else {
        return None;
    };
    let ops = if *succeeded {
        &txn.then
    } else {
        &txn.otherwise
    };
    ops.iter().zip(answers).find_map(|(op, answer)| match op {
        Op::Put(put) if !put.ignore_value => Some(put.value.as_str()),
        Op::Txn(inner) => txn_value(inner, answer),
        _ => None,
    })
}
