//! Checks the timing of leases: none expires early, each expires eventually, and all survive
//! restarts.
//!
//! The ledger checks which keys a lease deletes. A lease's TTL starts no earlier than when its
//! grant or last renewal was sent. If a client learns that an unrevoked lease is gone before that
//! TTL has passed, the lease expired early.

use std::collections::HashMap;

use super::compaction::LEASE_NOT_FOUND;
use super::guarantee::{Guarantee, Report};
use super::ledger::{Ledger, Origin};
use super::record::{History, Op, Outcome, Request, ResponseBody, Txn, ms};

/// How late a lease may expire on a busy machine, in nanoseconds.
const MAX_EXPIRY_DELAY: u64 = 5_000_000_000;

/// What the history shows about one lease.
#[derive(Debug, Default)]
struct LeaseTimes {
    ttl: u64,
    /// The earliest time at which the last acknowledged grant or renewal can have taken effect.
    renewed_earliest: u64,
    granted_at: u64,
    /// The latest time at which any grant or renewal, even an unacknowledged one, can have taken
    /// effect.
    renewed_latest: u64,
    /// When revocations were sent.
    revokes: Vec<u64>,
    /// The revision that deleted its keys.
    ended: Option<i64>,
}

pub(super) fn check(history: &History, ledger: &Ledger, report: &mut Report) {
    let mut leases = collect_leases(history);
    check_ends(history, ledger, &mut leases, report);
    for call in &history.calls {
        let (ids, reports_missing) = match (&call.request, &call.outcome) {
            (Request::KeepAlive { id } | Request::TimeToLive { id }, Outcome::Answered(reply)) => (
                vec![*id],
                matches!(reply.answer, ResponseBody::Left { ttl } if ttl <= 0),
            ),
            (request, Outcome::Refused(refusal)) => {
                (lease_ids(request), refusal.text == LEASE_NOT_FOUND)
            }
            _ => continue,
        };
        let may_be_gone = |times: &LeaseTimes| {
            let is_revoked = times.revokes.iter().any(|began| *began < call.ended);
            // A request that was in flight when the TTL ran out may get either result.
            is_revoked
                || times.renewed_earliest + times.ttl <= call.ended
                || times.granted_at > call.began
        };
        let known: Vec<&LeaseTimes> = ids.iter().filter_map(|id| leases.get(id)).collect();
        // If a request names several leases, any of them may be the missing one.
        if reports_missing
            && !known.is_empty()
            && known.len() == ids.len()
            && !known.iter().any(|l| may_be_gone(l))
        {
            let first = known
                .iter()
                .map(|times| times.granted_at)
                .min()
                .unwrap_or(0);
            let spans_restart = history
                .restarts
                .iter()
                .any(|at| (first..call.ended).contains(at));
            let guarantee = if spans_restart {
                Guarantee::LeaseSurvives
            } else {
                Guarantee::LeaseEarly
            };
            report.add(guarantee, format!("{call}: the lease's TTL has not passed"));
        }
    }
    // Find the keys that are still attached to a lease at the end of the run.
    let mut attached = HashMap::new();
    for event in ledger.entries.iter().flat_map(|entry| &entry.events) {
        attached.remove(event.kv.key.as_str());
        if !event.is_delete && event.kv.lease != 0 {
            attached.insert(event.kv.key.as_str(), event.kv.lease);
        }
    }
    for (key, lease) in attached {
        let Some(times) = leases.get(&lease) else {
            continue;
        };
        // A restart gives every lease its full TTL again.
        let ttl_start = history
            .restarts
            .iter()
            .copied()
            .chain([times.renewed_latest])
            .max();
        let deadline = ttl_start.unwrap_or(0) + times.ttl + MAX_EXPIRY_DELAY;
        if deadline < history.ended {
            let renewed = ms(times.renewed_latest);
            let ended = ms(history.ended);
            let what = format!(
                "lease {lease}, last renewed by {renewed} ms, still has {key} at {ended} ms"
            );
            report.add(Guarantee::LeaseEnds, what);
        }
    }
}

fn collect_leases(history: &History) -> HashMap<i64, LeaseTimes> {
    let mut leases: HashMap<i64, LeaseTimes> = HashMap::new();
    for call in &history.calls {
        if let Some(ResponseBody::Granted { id, ttl }) = call.reply().map(|reply| &reply.answer) {
            let times = leases.entry(*id).or_default();
            times.ttl = u64::try_from(*ttl).unwrap_or(0) * 1_000_000_000;
            times.renewed_earliest = times.renewed_earliest.max(call.began);
            times.granted_at = call.ended;
            times.renewed_latest = times.renewed_latest.max(call.ended);
        }
    }
    for call in &history.calls {
        match call.request {
            Request::KeepAlive { id } => {
                let Some(times) = leases.get_mut(&id) else {
                    continue;
                };
                if let Some(ResponseBody::Left { ttl: 1.. }) =
                    call.reply().map(|reply| &reply.answer)
                {
                    times.renewed_earliest = times.renewed_earliest.max(call.began);
                }
                times.renewed_latest = times.renewed_latest.max(call.ended);
            }
            // A rejected revocation has no effect.
            Request::Revoke { id } if !matches!(call.outcome, Outcome::Refused(_)) => {
                if let Some(times) = leases.get_mut(&id) {
                    times.revokes.push(call.began);
                }
            }
            _ => {}
        }
    }
    leases
}

/// Records the revision at which each lease ended. Reports early expiries, and puts on ended
/// leases.
fn check_ends(
    history: &History,
    ledger: &Ledger,
    leases: &mut HashMap<i64, LeaseTimes>,
    report: &mut Report,
) {
    for entry in &ledger.entries {
        let revision = entry.revision;
        for event in entry.events.iter().filter(|event| !event.is_delete) {
            let times = leases.get(&event.kv.lease);
            if let Some(ended) = times.and_then(|times| times.ended) {
                let what = format!("{event} is attached to a lease that ended at {ended}");
                report.add(Guarantee::Responses, what);
            }
        }
        let revoked = |index: usize| match history.calls.get(index).map(|call| &call.request) {
            Some(Request::Revoke { id }) => Some(*id),
            _ => None,
        };
        let lease = match entry.origin {
            Origin::LeaseEnd(lease) => Some(lease),
            Origin::Call(index) => revoked(index),
            Origin::Unexplained => None,
        };
        let Some(times) = lease.and_then(|lease| leases.get_mut(&lease)) else {
            continue;
        };
        times.ended = Some(revision);
        let (Some(at), Origin::LeaseEnd(lease)) = (entry.seen_at, entry.origin) else {
            continue;
        };
        let is_revoked = times.revokes.iter().any(|began| *began < at);
        if !is_revoked && at < times.renewed_earliest + times.ttl {
            let at = ms(at);
            let due = ms(times.renewed_earliest + times.ttl);
            let what = format!(
                "revision {revision}, seen at {at} ms, expires lease {lease}, which is valid until {due} ms"
            );
            report.add(Guarantee::LeaseEarly, what);
        }
    }
}

/// The leases that a request names.
fn lease_ids(request: &Request) -> Vec<i64> {
    match request {
        Request::Put(put) => Some(put.lease).into_iter().filter(|id| *id != 0).collect(),
        Request::Revoke { id } => vec![*id],
        Request::Txn(txn) => {
            let mut lease_ids = Vec::new();
            collect_lease_ids(txn, &mut lease_ids);
            lease_ids
        }
        _ => Vec::new(),
    }
}

fn collect_lease_ids(txn: &Txn, lease_ids: &mut Vec<i64>) {
    for op in txn.then.iter().chain(&txn.otherwise) {
        match op {
            Op::Put(put) if put.lease != 0 => lease_ids.push(put.lease),
            Op::Txn(inner) => collect_lease_ids(inner, lease_ids),
            _ => {}
        }
    }
}
