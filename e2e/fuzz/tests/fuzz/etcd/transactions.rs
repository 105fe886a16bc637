//! The model's writes. Each is a transaction, and all compares see the state before its first
//! write.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;
use sluice_metastore::etcd::client::etcdserverpb as pb;
use sluice_metastore::etcd::client::mvccpb::KeyValue;

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;

use super::model::{
    DUPLICATE, EMPTY_KEY, ExpectedError, Keyspace, LEASE_PROVIDED, Model, NO_KEY, NO_LEASE,
    TOO_MANY_OPS, VALUE_PROVIDED, is_within, range_errors, within,
};

/// etcd's default for `--max-txn-ops`.
const MAX_OPS: usize = 128;

impl Model {
    /// Runs a put as a transaction with one operation.
    pub(crate) fn put(
        &mut self,
        request: &pb::PutRequest,
    ) -> Result<pb::PutResponse, ExpectedError> {
        match self.run_single(Op::RequestPut(request.clone()))? {
            OpResponse::ResponsePut(response) => Ok(response),
            other => unreachable!("a put returned {other:?}"),
        }
    }

    pub(crate) fn delete(
        &mut self,
        request: &pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, ExpectedError> {
        match self.run_single(Op::RequestDeleteRange(request.clone()))? {
            OpResponse::ResponseDeleteRange(response) => Ok(response),
            other => unreachable!("a delete returned {other:?}"),
        }
    }

    fn run_single(&mut self, op: Op) -> Result<OpResponse, ExpectedError> {
        let txn = pb::TxnRequest {
            success: vec![pb::RequestOp { request: Some(op) }],
            ..Default::default()
        };
        let mut response = self.txn(&txn)?;
        Ok(response.responses.remove(0).response.unwrap())
    }

    pub(crate) fn txn(
        &mut self,
        request: &pb::TxnRequest,
    ) -> Result<pb::TxnResponse, ExpectedError> {
        let mut errors = BTreeSet::new();
        validate(request, MAX_OPS, &mut errors);
        if errors.is_empty() && paths(request).iter().any(|path| changes_a_key_twice(path)) {
            errors.insert(DUPLICATE);
        }
        if errors.is_empty() {
            self.validate_against_state(request, &mut errors);
        }
        if !errors.is_empty() {
            return Err(ExpectedError(errors.into_iter().collect()));
        }
        let mut run = Run {
            model: self,
            at: self.revision() + 1,
            content: self.now().clone(),
            changes: Vec::new(),
        };
        let response = run.txn(request);
        let Run {
            content, changes, ..
        } = run;
        self.push(content, changes);
        Ok(response)
    }

    fn succeeds(&self, request: &pb::TxnRequest) -> bool {
        request.compare.iter().all(|compare| {
            let mut seen = within(self.now(), &compare.key, &compare.range_end).peekable();
            // A missing key compares as all zeros, except that a value comparison always fails.
            if seen.peek().is_none() {
                let is_value = compare.target == i32::from(CompareTarget::Value);
                return !is_value && compare_succeeds(compare, &KeyValue::default());
            }
            seen.all(|kv| compare_succeeds(compare, kv))
        })
    }

    fn branch<'a>(&self, request: &'a pb::TxnRequest) -> &'a [pb::RequestOp] {
        if self.succeeds(request) {
            &request.success
        } else {
            &request.failure
        }
    }

    /// Collects the errors of the operations in the branches that would run.
    fn validate_against_state(
        &self,
        request: &pb::TxnRequest,
        errors: &mut BTreeSet<&'static str>,
    ) {
        for op in self.branch(request) {
            match op.request.as_ref().unwrap() {
                Op::RequestRange(range) => errors.extend(self.unreadable(range.revision)),
                Op::RequestPut(put) => {
                    if put.lease != 0 && !self.leases.contains_key(&put.lease) {
                        errors.insert(NO_LEASE);
                    }
                    let keeps = put.ignore_value || put.ignore_lease;
                    if keeps && !self.now().contains_key(&put.key) {
                        errors.insert(NO_KEY);
                    }
                }
                Op::RequestDeleteRange(_) => {}
                Op::RequestTxn(inner) => self.validate_against_state(inner, errors),
            }
        }
    }
}

/// A transaction in progress.
struct Run<'a> {
    model: &'a Model,
    at: i64,
    content: Keyspace,
    changes: Vec<Bytes>,
}

impl Run<'_> {
    fn txn(&mut self, request: &pb::TxnRequest) -> pb::TxnResponse {
        let ops = self.model.branch(request);
        let responses = ops.iter().map(|op| pb::ResponseOp {
            response: Some(self.op(op.request.as_ref().unwrap())),
        });
        pb::TxnResponse {
            responses: responses.collect(),
            succeeded: self.model.succeeds(request),
            ..Default::default()
        }
    }

    fn op(&mut self, op: &Op) -> OpResponse {
        match op {
            Op::RequestRange(request) => {
                OpResponse::ResponseRange(self.model.read(&self.content, request))
            }
            Op::RequestPut(request) => OpResponse::ResponsePut(self.put(request)),
            Op::RequestDeleteRange(request) => {
                OpResponse::ResponseDeleteRange(self.delete(request))
            }
            Op::RequestTxn(request) => OpResponse::ResponseTxn(self.txn(request)),
        }
    }

    fn put(&mut self, request: &pb::PutRequest) -> pb::PutResponse {
        let before = self.content.get(&request.key).cloned();
        let previous = before.clone().unwrap_or_default();
        let kv = KeyValue {
            key: request.key.clone(),
            value: if request.ignore_value {
                previous.value
            } else {
                request.value.clone()
            },
            create_revision: if before.is_some() {
                previous.create_revision
            } else {
                self.at
            },
            mod_revision: self.at,
            version: previous.version + 1,
            lease: if request.ignore_lease {
                previous.lease
            } else {
                request.lease
            },
        };
        self.content.insert(request.key.clone(), kv);
        self.changes.push(request.key.clone());
        pb::PutResponse {
            prev_kv: before.filter(|_| request.prev_kv),
            ..Default::default()
        }
    }

    fn delete(&mut self, request: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
        let deleted = within(&self.content, &request.key, &request.range_end);
        let deleted: Vec<KeyValue> = deleted.cloned().collect();
        for kv in &deleted {
            self.content.remove(&kv.key);
            self.changes.push(kv.key.clone());
        }
        pb::DeleteRangeResponse {
            deleted: i64::try_from(deleted.len()).unwrap(),
            prev_kvs: if request.prev_kv { deleted } else { Vec::new() },
            ..Default::default()
        }
    }
}

/// Collects the errors of a transaction that do not depend on the stored data.
fn validate(request: &pb::TxnRequest, max_ops: usize, errors: &mut BTreeSet<&'static str>) {
    let widest = request
        .compare
        .len()
        .max(request.success.len())
        .max(request.failure.len());
    if widest > max_ops {
        errors.insert(TOO_MANY_OPS);
    }
    // Nested transactions share the limit with their parents.
    let remaining = max_ops.saturating_sub(widest);
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        errors.insert(EMPTY_KEY);
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            None => drop(errors.insert(NO_KEY)),
            Some(Op::RequestRange(request)) => errors.extend(range_errors(request)),
            Some(Op::RequestPut(put)) => {
                if put.key.is_empty() {
                    errors.insert(EMPTY_KEY);
                }
                if put.ignore_value && !put.value.is_empty() {
                    errors.insert(VALUE_PROVIDED);
                }
                if put.ignore_lease && put.lease != 0 {
                    errors.insert(LEASE_PROVIDED);
                }
            }
            Some(Op::RequestDeleteRange(delete)) => {
                if delete.key.is_empty() {
                    errors.insert(EMPTY_KEY);
                }
            }
            Some(Op::RequestTxn(inner)) => validate(inner, remaining, errors),
        }
    }
}

/// The operations on every path through the branches.
fn paths(request: &pb::TxnRequest) -> Vec<Vec<&Op>> {
    let branches = [&request.success, &request.failure].map(|ops| {
        let mut prefixes: Vec<Vec<&Op>> = vec![Vec::new()];
        for op in ops {
            let further = match op.request.as_ref() {
                Some(Op::RequestTxn(inner)) => paths(inner),
                Some(op) => vec![vec![op]],
                None => continue,
            };
            let longer = prefixes.iter().flat_map(|prefix| {
                let joined = further.iter().map(|more| [&prefix[..], more].concat());
                joined.collect::<Vec<_>>()
            });
            prefixes = longer.collect();
        }
        prefixes
    });
    branches.concat()
}

/// Whether a key is put twice, or put and also deleted.
fn changes_a_key_twice(path: &[&Op]) -> bool {
    let mut put = BTreeSet::new();
    for op in path {
        if let Op::RequestPut(request) = op
            && !put.insert(&request.key)
        {
            return true;
        }
    }
    path.iter().any(|op| match op {
        Op::RequestDeleteRange(request) => put
            .iter()
            .any(|key| is_within(key, &request.key, &request.range_end)),
        _ => false,
    })
}

fn compare_succeeds(compare: &pb::Compare, kv: &KeyValue) -> bool {
    let number = |has_operand: bool, operand: i64, number: i64| {
        // An operand whose type does not match the target counts as zero.
        number.cmp(if has_operand { &operand } else { &0 })
    };
    let (has_operand, operand) = match (&compare.target_union, compare.target) {
        (Some(TargetUnion::Version(n)), 0)
        | (Some(TargetUnion::CreateRevision(n)), 1)
        | (Some(TargetUnion::ModRevision(n)), 2)
        | (Some(TargetUnion::Lease(n)), 4) => (true, *n),
        _ => (false, 0),
    };
    let order = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => number(has_operand, operand, kv.version),
        Ok(CompareTarget::Create) => number(has_operand, operand, kv.create_revision),
        Ok(CompareTarget::Mod) => number(has_operand, operand, kv.mod_revision),
        Ok(CompareTarget::Lease) => number(has_operand, operand, kv.lease),
        Ok(CompareTarget::Value) => match &compare.target_union {
            Some(TargetUnion::Value(value)) => kv.value.cmp(value),
            _ => kv.value.cmp(&Bytes::new()),
        },
        // etcd treats an unknown target as equal.
        Err(_) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}
