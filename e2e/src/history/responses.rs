//! Compares every response with what the model returns at the response's revision.

use std::collections::BTreeMap;

use super::guarantee::{Guarantee, Report};
use super::ledger::Ledger;
use super::model::Model;
use super::record::{Call, History, Request, ResponseBody};

pub(super) fn check(history: &History, ledger: &Ledger, report: &mut Report) {
    // Grouping the calls by revision lets one forward pass of the model check them all.
    let mut by_revision: BTreeMap<i64, Vec<&Call>> = BTreeMap::new();
    for (index, call) in history.calls.iter().enumerate() {
        if let Some(at) = base_revision(index, call, ledger) {
            by_revision.entry(at).or_default().push(call);
        }
    }
    let mut model = Model::default();
    let mut entries = ledger.entries.iter().peekable();
    for (at, calls) in by_revision {
        while let Some(entry) = entries.next_if(|entry| entry.revision <= at) {
            model.apply(entry.revision, &entry.events);
        }
        if at != model.revision() {
            let last = ledger.last();
            for call in calls {
                let what = format!("{call}: the history ends at {last}");
                let is_ahead = at > last;
                report.add(
                    if is_ahead {
                        Guarantee::Dense
                    } else {
                        Guarantee::Responses
                    },
                    what,
                );
            }
            continue;
        }
        for call in calls {
            check_call(&model, call, report);
        }
    }
}

/// The revision of the state that a call ran on, or `None` if the model cannot check the call.
fn base_revision(index: usize, call: &Call, ledger: &Ledger) -> Option<i64> {
    let reply = call.reply()?;
    match &call.request {
        Request::Range(range) if range.revision > 0 => Some(range.revision),
        Request::Range(_) => Some(reply.revision),
        Request::Put(_) | Request::Delete(_) | Request::Txn(_) => {
            if reply.answer.is_effective() {
                // A write ran on the state before its revision. If it has none, the ledger has
                // already reported it.
                ledger.write_revisions.get(&index).map(|home| home - 1)
            } else {
                Some(reply.revision)
            }
        }
        _ => None,
    }
}

fn check_call(model: &Model, call: &Call, report: &mut Report) {
    let Some(reply) = call.reply() else { return };
    let at = model.revision();
    let Some((_, expected)) = model.run(&call.request) else {
        let what = format!("{call}: the model rejects it at revision {at}");
        report.add(Guarantee::Responses, what);
        return;
    };
    if let Some(guarantee) = violated_guarantee(&expected, &reply.answer) {
        let what = format!("{call}: at revision {at} the model returns {expected:?}");
        report.add(guarantee, what);
    }
}

/// The guarantee that a wrong response violates, if it is wrong.
fn violated_guarantee(expected: &ResponseBody, got: &ResponseBody) -> Option<Guarantee> {
    match (expected, got) {
        (
            ResponseBody::Range { kvs, count, more },
            ResponseBody::Range {
                kvs: got,
                count: got_count,
                more: got_more,
            },
        ) => {
            if count != got_count || more != got_more || kvs.len() != got.len() {
                // The right keys in the wrong number are a paging error.
                return Some(if kvs.iter().zip(got).all(|(one, two)| one == two) {
                    Guarantee::Paging
                } else {
                    Guarantee::Responses
                });
            }
            (kvs != got).then_some(Guarantee::Responses)
        }
        (
            ResponseBody::Txn { succeeded, answers },
            ResponseBody::Txn {
                succeeded: got_succeeded,
                answers: got,
            },
        ) => {
            if succeeded != got_succeeded || answers.len() != got.len() {
                return Some(Guarantee::Responses);
            }
            let mut pairs = answers.iter().zip(got);
            pairs.find_map(|(expected, got)| violated_guarantee(expected, got))
        }
        (expected, got) => (expected != got).then_some(Guarantee::Responses),
    }
}
