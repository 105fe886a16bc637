//! Checks the compact revision as clients observe it, and the codes and messages of errors.
//!
//! An acknowledged compaction applies to every request that starts later. From the time it is sent
//! until then, it may or may not apply, and both results are correct.

use super::guarantee::{Guarantee, Report};
use super::order::Reached;
use super::record::{Call, History, Op, Outcome, Put, Refusal, Request, Txn, ms};

pub(super) const LEASE_NOT_FOUND: &str = "etcdserver: requested lease not found";
const KEY_NOT_FOUND: &str = "etcdserver: key not found";
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
const TOO_MANY: &str = "etcdserver: too many requests";

/// gRPC status codes.
const INVALID: i32 = 3;
const NOT_FOUND: i32 = 5;
const EXHAUSTED: i32 = 8;
const OUT_OF_RANGE: i32 = 11;

/// The compaction calls of a history.
pub(super) struct Compactions<'a>(Vec<&'a Call>);

impl<'a> Compactions<'a> {
    pub(super) fn of(history: &'a History) -> Self {
        let all = history.calls.iter();
        Compactions(all.filter(|call| compact_revision(call) > 0).collect())
    }

    /// The highest compact revision that certainly applied at the time `began`.
    pub(super) fn certain_at(&self, began: u64) -> i64 {
        let done = self
            .0
            .iter()
            .filter(|call| call.ended < began && call.reply().is_some());
        done.map(|call| compact_revision(call)).max().unwrap_or(0)
    }

    /// The highest compact revision that may have applied at the time `ended`.
    pub(super) fn possible_at(&self, ended: u64) -> i64 {
        let refused = |call: &Call| matches!(call.outcome, Outcome::Refused(_));
        let requested = self
            .0
            .iter()
            .filter(|call| call.began < ended && !refused(call));
        requested
            .map(|call| compact_revision(call))
            .max()
            .unwrap_or(0)
    }
}

fn compact_revision(call: &Call) -> i64 {
    match call.request {
        Request::Compact(at) => at,
        _ => 0,
    }
}

pub(super) fn check(history: &History, report: &mut Report) {
    let compactions = Compactions::of(history);
    let reached = Reached::of(history);
    for call in &history.calls {
        // Reading at the compact revision is allowed, but compacting to it again is not.
        let requested = match &call.request {
            Request::Range(range) if range.revision > 0 => Some((range.revision, range.revision)),
            Request::Compact(at) => Some((*at, *at - 1)),
            _ => None,
        };
        match &call.outcome {
            Outcome::Answered(reply) => {
                let Some((revision, oldest_needed)) = requested else {
                    continue;
                };
                let compacted = compactions.certain_at(call.began);
                if oldest_needed < compacted {
                    let what = format!("{call}: revision {compacted} was already compacted");
                    report.add(Guarantee::CompactionFloor, what);
                }
                if revision > reply.revision {
                    let what = format!("{call}: it succeeded for a future revision");
                    report.add(Guarantee::Responses, what);
                }
            }
            Outcome::Refused(refusal) => {
                if let (Some((_, oldest_needed)), COMPACTED) = (requested, refusal.text.as_str()) {
                    // This call was rejected, so it does not count as a compaction itself.
                    let compacted = compactions.possible_at(call.ended);
                    if oldest_needed >= compacted {
                        let what = format!("{call}: the compact revision is at most {compacted}");
                        report.add(Guarantee::CompactionFloor, what);
                    }
                }
                if let (Some((revision, _)), FUTURE) = (requested, refusal.text.as_str())
                    && let Some((at, highest, _)) = reached.before(call.began)
                    && revision <= *highest
                {
                    let what = format!("{call}: the store was at {highest} at {} ms", ms(*at));
                    report.add(Guarantee::Refusals, what);
                }
                if !is_possible_error(&call.request, refusal) {
                    report.add(
                        Guarantee::Refusals,
                        format!("{call}: etcd would not return this error"),
                    );
                }
            }
            Outcome::Unknown(_) => {}
        }
    }
}

/// Whether etcd can return this error for this kind of request.
fn is_possible_error(request: &Request, refusal: &Refusal) -> bool {
    let writes = !matches!(
        request,
        Request::Range(_) | Request::KeepAlive { .. } | Request::TimeToLive { .. }
    );
    match (refusal.code, refusal.text.as_str()) {
        (OUT_OF_RANGE, COMPACTED | FUTURE) => match request {
            // A compaction can overtake a range stream, even one that reads the latest revision.
            Request::Range(range) => range.revision > 0 || range.stream,
            Request::Compact(_) => true,
            _ => false,
        },
        (NOT_FOUND, LEASE_NOT_FOUND) => match request {
            Request::Revoke { .. } => true,
            request => has_put(request, &|put| put.lease != 0),
        },
        (INVALID, KEY_NOT_FOUND) => has_put(request, &|put| put.ignore_value || put.ignore_lease),
        // If the disk itself is full, and not just the quota, deletes may fail too.
        (EXHAUSTED, NO_SPACE | TOO_MANY) => writes,
        _ => false,
    }
}

fn has_put(request: &Request, predicate: &dyn Fn(&Put) -> bool) -> bool {
    match request {
        Request::Put(put) => predicate(put),
        Request::Txn(txn) => txn_has_put(txn, predicate),
        _ => false,
    }
}

fn txn_has_put(txn: &Txn, predicate: &dyn Fn(&Put) -> bool) -> bool {
    txn.then.iter().chain(&txn.otherwise).any(|op| match op {
        Op::Put(put) => predicate(put),
        Op::Txn(inner) => txn_has_put(inner, predicate),
        Op::Range(_) | Op::Delete(_) => false,
    })
}
