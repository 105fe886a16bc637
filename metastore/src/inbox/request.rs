//! Requests to the sequencer, and their results while they wait to become durable.

use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::mailbox::{CompletionSender, WakeList};
use crate::cold::StoredRecord;
use crate::state::Lease;
use crate::txn::evaluate::stamp;
use crate::txn::{Txn, TxnResult};
use crate::{Error, LeaseId, Revision};

pub(crate) type Reply<T> = oneshot::Sender<Result<T, Error>>;

/// The result of one attempt to run a transaction.
#[derive(Debug)]
pub(crate) enum TxnAttempt {
    /// It ran.
    Done(TxnResult),
    /// Nothing was done, because it needs these evicted values. Load them and submit it again.
    Cold(Txn, Vec<StoredRecord>),
}

/// Where a transaction's result goes.
pub(crate) enum TxnReply {
    /// To a caller that waits for this one transaction.
    Once(Reply<TxnAttempt>),
    /// To a mailbox that collects many results.
    Post(CompletionSender),
}

impl TxnReply {
    /// Errors are ignored, since the caller may have stopped waiting.
    fn send(self, outcome: Result<TxnAttempt, Error>) {
        match self {
            TxnReply::Once(reply) => drop(reply.send(outcome)),
            TxnReply::Post(sender) => sender.send(outcome),
        }
    }
}

/// A request, with the channel for its result.
pub(crate) enum Request {
    Txn(Txn, TxnReply),
    Compact(Revision, Reply<Revision>),
    Grant(LeaseId, Duration, Reply<(LeaseId, Duration)>),
    Revoke(LeaseId, Reply<Revision>),
    /// A lease has expired. The `Lease` distinguishes it from a later one with the same ID.
    Expire(LeaseId, Option<Lease>),
}

/// A request with its share of the inbox's capacity.
pub(crate) struct Waiting {
    pub(crate) request: Request,
    /// Released when the request completes.
    #[expect(dead_code, reason = "held for what its drop does")]
    pub(crate) permit: Option<OwnedSemaphorePermit>,
    /// It was undone once because the disk was full, and fails if that happens again.
    pub(crate) is_second_try: bool,
}

impl Waiting {
    pub(crate) fn refuse(self, error: Error) {
        // Errors are ignored, since the caller may have stopped waiting.
        match self.request {
            Request::Txn(_, reply) => reply.send(Err(error)),
            Request::Compact(_, reply) | Request::Revoke(_, reply) => {
                drop(reply.send(Err(error)));
            }
            Request::Grant(_, _, reply) => drop(reply.send(Err(error))),
            Request::Expire(..) => {}
        }
    }
}

/// The result of evaluating a request.
pub(crate) enum Answer {
    Txn(TxnResult),
    Cold(Vec<StoredRecord>),
    Revision(Revision),
    Granted(LeaseId, Duration),
    Refused(Error),
}

/// An evaluated request, whose response waits until its batch is durable.
pub(crate) struct Decided {
    pub(crate) waiting: Waiting,
    pub(crate) answer: Answer,
    /// Whether it adds data, and so fails on a full disk.
    pub(crate) grows: bool,
}

impl Decided {
    /// Sends the result. Mailbox readers are added to `wake_list` instead of being woken.
    pub(crate) fn respond(self, wake_list: &mut WakeList) {
        match (self.waiting.request, self.answer) {
            (Request::Txn(_, TxnReply::Post(sender)), Answer::Txn(answer)) => {
                wake_list.add(sender, Ok(TxnAttempt::Done(answer)));
            }
            (Request::Txn(_, reply), Answer::Txn(answer)) => {
                reply.send(Ok(TxnAttempt::Done(answer)))
            }
            (Request::Txn(txn, reply), Answer::Cold(stored_records)) => {
                reply.send(Ok(TxnAttempt::Cold(txn, stored_records)));
            }
            (
                Request::Compact(_, reply) | Request::Revoke(_, reply),
                Answer::Revision(revision),
            ) => drop(reply.send(Ok(revision))),
            (Request::Grant(_, _, reply), Answer::Granted(id, ttl)) => {
                drop(reply.send(Ok((id, ttl))));
            }
            (request, Answer::Refused(error)) => Waiting {
                request,
                permit: None,
                is_second_try: false,
            }
            .refuse(error),
            // Other pairs cannot occur, except for an expiry, which has no caller.
            _ => {}
        }
    }

    /// Sets the revision of a result that depends only on visible data.
    pub(crate) fn set_revision(&mut self, revision: Revision) {
        if let Answer::Txn(answer) = &mut self.answer {
            stamp(answer, revision);
        }
    }
}
