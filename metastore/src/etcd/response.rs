//! Converts the store's results to etcd responses.
//!
//! Records are sent as their stored bytes. As in etcd, the headers inside a transaction's response
//! carry only a revision.

use super::proto::etcdserverpb as pb;
use super::proto::etcdserverpb::request_op::Request as WireRequest;
use super::proto::etcdserverpb::response_op::Response as Wire;
use super::wire::KeyValue;
use crate::read::RangeResult;
use crate::txn::{OpResult, TxnResult};
use crate::{Record, Revision};

/// A range response without its header.
pub(crate) fn range(answer: RangeResult, keys_only: bool) -> pb::RangeResponse {
    let form = if keys_only {
        KeyValue::WithoutValue
    } else {
        KeyValue::Whole
    };
    pb::RangeResponse {
        header: None,
        kvs: answer.records.into_iter().map(form).collect(),
        more: answer.more,
        count: number(answer.count),
    }
}

/// A put response without its header.
pub(crate) fn put(previous: Option<Record>) -> pb::PutResponse {
    pb::PutResponse {
        header: None,
        prev_kv: previous.map(KeyValue::Whole),
    }
}

/// A delete response without its header.
pub(crate) fn delete(deleted: u64, previous: Vec<Record>) -> pb::DeleteRangeResponse {
    pb::DeleteRangeResponse {
        header: None,
        deleted: number(deleted),
        prev_kvs: previous.into_iter().map(KeyValue::Whole).collect(),
    }
}

/// A transaction's response without its header. The request shows which reads want only keys; with
/// `None`, none do.
pub(crate) fn txn(answer: TxnResult, asked: Option<&pb::TxnRequest>) -> pb::TxnResponse {
    let branch = asked.map_or(&[][..], |asked| {
        if answer.succeeded {
            &asked.success
        } else {
            &asked.failure
        }
    });
    let mut branch = branch.iter();
    let revision = answer.revision;
    pb::TxnResponse {
        header: None,
        succeeded: answer.succeeded,
        responses: answer
            .answers
            .into_iter()
            .map(|one| pb::ResponseOp {
                response: Some(op(one, branch.next(), revision)),
            })
            .collect(),
    }
}

fn op(answer: OpResult, asked: Option<&pb::RequestOp>, revision: Revision) -> Wire {
    let asked = asked.and_then(|asked| asked.request.as_ref());
    match answer {
        OpResult::Range(answer) => {
            let keys_only = matches!(asked, Some(WireRequest::RequestRange(one)) if one.keys_only);
            let at = answer.revision;
            let body = range(answer, keys_only);
            Wire::ResponseRange(pb::RangeResponse {
                header: inner_header(at),
                ..body
            })
        }
        OpResult::Put(previous) => Wire::ResponsePut(pb::PutResponse {
            header: inner_header(revision),
            ..put(previous)
        }),
        OpResult::Delete(deleted, previous) => Wire::ResponseDeleteRange(pb::DeleteRangeResponse {
            header: inner_header(revision),
            ..delete(deleted, previous)
        }),
        OpResult::Txn(answer) => {
            let asked = match asked {
                Some(WireRequest::RequestTxn(asked)) => Some(asked),
                _ => None,
            };
            let at = answer.revision;
            Wire::ResponseTxn(pb::TxnResponse {
                header: inner_header(at),
                ..txn(answer, asked)
            })
        }
    }
}

#[expect(clippy::unnecessary_wraps, reason = "the field it fills is optional")]
fn inner_header(revision: Revision) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader {
        revision: revision.to_wire(),
        ..Default::default()
    })
}

pub(super) fn number(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
