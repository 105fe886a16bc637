//! Checks real-time order: a response must reflect everything known before its request was sent.
//!
//! A response, event or progress notification at revision R proves that the store had reached R
//! when it arrived. A request sent later must return at least R, and a write must return more.

use super::guarantee::{Guarantee, Report};
use super::record::{History, Outcome, Request, ms};

/// The highest revision that the store was known to have reached, over time.
pub(super) struct Reached {
    /// Time, revision and evidence, ascending in both time and revision.
    points: Vec<(u64, i64, String)>,
}

impl Reached {
    pub(super) fn of(history: &History) -> Reached {
        let mut all: Vec<(u64, i64, Proof<'_>)> = Vec::new();
        for call in &history.calls {
            let Outcome::Answered(reply) = &call.outcome else {
                continue;
            };
            all.push((call.ended, reply.revision, Proof::Call(call)));
            if let Request::Compact(at) = call.request {
                all.push((call.ended, at, Proof::Call(call)));
            }
        }
        for log in &history.watches {
            for response in &log.responses {
                let events = response.events.iter().map(|event| event.kv.modified);
                let reached = events.max().unwrap_or(response.revision);
                all.push((response.at, reached, Proof::Watch(log)));
            }
        }
        all.sort_by_key(|(at, ..)| *at);
        let mut points: Vec<(u64, i64, String)> = Vec::new();
        for (at, revision, proof) in all {
            if points
                .last()
                .is_none_or(|(_, highest, _)| *highest < revision)
            {
                points.push((at, revision, proof.to_string()));
            }
        }
        Reached { points }
    }

    /// The highest revision known before `at`, with the time and the evidence of its first
    /// sighting.
    pub(super) fn before(&self, at: u64) -> Option<&(u64, i64, String)> {
        let count = self.points.partition_point(|(when, ..)| *when < at);
        self.points.get(count.checked_sub(1)?)
    }
}

enum Proof<'a> {
    Call(&'a super::record::Call),
    Watch(&'a super::record::WatchLog),
}

impl std::fmt::Display for Proof<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Proof::Call(call) => call.fmt(f),
            Proof::Watch(log) => log.fmt(f),
        }
    }
}

pub(super) fn check(history: &History, report: &mut Report) {
    let reached = Reached::of(history);
    let mut check_revision = |began: u64,
                              ended: u64,
                              revision: i64,
                              is_write: bool,
                              label: &str| {
        let Some((at, highest, proof)) = reached.before(began) else {
            return;
        };
        if revision > *highest || (revision == *highest && !is_write) {
            return;
        }
        let spans_restart = history
            .restarts
            .iter()
            .any(|when| (*at..ended).contains(when));
        let guarantee = if spans_restart {
            Guarantee::RestartRevision
        } else {
            Guarantee::RealTime
        };
        let what = format!(
            "{label} is at revision {revision}, but at {} ms the store was at {highest}: {proof}",
            ms(*at)
        );
        report.add(guarantee, what);
    };
    for call in &history.calls {
        if let Some(reply) = call.reply() {
            let is_write = reply.answer.is_effective();
            let label = call.to_string();
            check_revision(call.began, call.ended, reply.revision, is_write, &label);
        }
    }
    for log in &history.watches {
        if let Some(created) = log.responses.iter().find(|one| one.created) {
            check_revision(
                log.opened,
                created.at,
                created.revision,
                false,
                &log.to_string(),
            );
        }
    }
}
