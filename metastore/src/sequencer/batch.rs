//! Evaluates requests and groups their writes into batches.
//!
//! Requests run against the newest assigned state, so one batch can hold a create and its update. A
//! response is sent once everything it depends on is durable. That is immediately if it read only
//! visible data, and otherwise with this batch, or with the last one in flight if this one is
//! empty.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;

use super::Sequencer;
use super::claim::is_compaction_claim;
use super::window::BatchedPut;
use crate::change::{Change, ChangeEvent};
use crate::changelog::log::{Chunk, Stored};
use crate::codec::{self, Entry, encode_delete, encode_put};
use crate::cold::StoredRecord;
use crate::engine::Batch;
use crate::faults::{Fault, injected, now_and_then};
use crate::inbox::request::{Answer, Decided, Request, Waiting};
use crate::state::{State, is_put};
use crate::stats::add;
use crate::txn::Txn;
use crate::txn::check::growth;
use crate::txn::evaluate::{Refusal, delete_key, evaluate};
use crate::{Error, LeaseId, Revision};

/// The size at which a batch is closed. Syncing this much costs little more than one page.
pub(super) const BATCH_BYTES: usize = 512 << 10;
/// The number of requests at which a batch is closed, so that evaluation does not delay responses.
pub(super) const BATCH_REQUESTS: usize = 1024;

/// With this much free space, the inbox's default capacity, request sizes are not checked.
const AMPLE_FREE_BYTES: u64 = 64 << 20;
/// The most that a lease takes on disk, by etcd's estimate.
const GRANT_BYTES: usize = 64;

/// A batch being filled.
pub(super) struct OpenBatch {
    previous: Revision,
    payload: BytesMut,
    changes: Vec<Stored>,
    puts: Vec<BatchedPut>,
    decided: Vec<Decided>,
}

impl OpenBatch {
    pub(super) fn new(previous: Revision, payload: BytesMut) -> Self {
        OpenBatch {
            previous,
            payload,
            changes: Vec::new(),
            puts: Vec::new(),
            decided: Vec::new(),
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.payload.len() >= BATCH_BYTES || self.decided.len() >= BATCH_REQUESTS
    }

    /// The size of its entries, which the engine has not counted yet.
    fn taken(&self) -> u64 {
        if codec::is_blank(&self.payload) {
            0
        } else {
            self.payload.len() as u64
        }
    }

    fn record(&mut self, events: Vec<ChangeEvent>, puts: Vec<StoredRecord>) {
        let mut puts = puts.into_iter();
        for (index, event) in events.into_iter().enumerate() {
            let is_delete = matches!(event.change, Change::Delete { .. });
            match &event.change {
                _ if index > 0 && injected(Fault::HalfOfTransaction) => {}
                Change::Put(record) => {
                    encode_put(&mut self.payload, record);
                    // The encoded record is the last part of the entry just written.
                    let offset = (self.payload.len() - record.encoded().len()) as u64;
                    self.puts
                        .extend(puts.next().map(|record| BatchedPut { record, offset }));
                }
                Change::Delete { key, revision } => {
                    encode_delete(&mut self.payload, key, *revision);
                }
            }
            if !(is_delete && now_and_then(Fault::DeleteLost)) {
                self.changes.push(Stored::new(event));
            }
        }
    }
}

/// The result of evaluating a request.
struct Evaluation {
    answer: Answer,
    depends_on: Revision,
    grows: bool,
}

impl Evaluation {
    /// A result that always waits for its batch: an error, or housekeeping.
    fn after_batch(answer: Answer) -> Self {
        Evaluation {
            answer,
            depends_on: Revision::MAX,
            grows: false,
        }
    }
}

impl Sequencer {
    /// Turns queued requests into batches while more may be in flight.
    pub(super) fn evaluate(&mut self) {
        if !self.can_start_batch() || self.requests_missing() > 0 {
            return;
        }
        self.delay = None;
        let free_bytes = self.shared.refresh_free_bytes();
        let refuses_puts = self.shared.refuses_puts.load(Ordering::Relaxed);
        let mut free_bytes = if refuses_puts { 0 } else { free_bytes };
        while self.can_start_batch() {
            let mut open = OpenBatch::new(self.state.revision, self.spares.take());
            while !open.is_full()
                && let Some(waiting) = self.queue.pop_front()
            {
                self.decide(waiting, free_bytes.saturating_sub(open.taken()), &mut open);
            }
            free_bytes = free_bytes.saturating_sub(open.taken());
            self.submit_batch(open);
        }
        self.wake_list.wake_all();
    }

    /// Whether a request fits in the free space. Requests that free space always do.
    fn fits(&self, request: &Request, free_bytes: u64) -> bool {
        free_bytes >= AMPLE_FREE_BYTES
            || match request {
                Request::Txn(txn, _) if is_compaction_claim(&self.state, txn) => {
                    !self.shared.refuses_puts.load(Ordering::Relaxed)
                }
                Request::Txn(txn, _) => self.shared.fits(growth(txn), free_bytes),
                Request::Grant(..) => self.shared.fits(GRANT_BYTES, free_bytes),
                Request::Compact(..) | Request::Revoke(..) | Request::Expire(..) => true,
            }
    }

    /// Evaluates a request into `open`. Puts may add up to `free_bytes` bytes.
    fn decide(&mut self, waiting: Waiting, free_bytes: u64, open: &mut OpenBatch) {
        add(&self.shared.counters.requests, 1);
        let evaluation = match &waiting.request {
            request if !self.fits(request, free_bytes) => {
                Evaluation::after_batch(Answer::Refused(Error::NoSpace))
            }
            Request::Txn(txn, _) => decide_txn(&mut self.state, txn, open),
            Request::Compact(at, _) => self.decide_compact(*at, open),
            Request::Grant(id, ttl, _) => decide_grant(&mut self.state, *id, *ttl, open),
            // The lease was revoked, and perhaps granted again, after this expiry was queued.
            Request::Expire(id, lease) if self.state.lease(*id) != *lease => {
                Evaluation::after_batch(Answer::Refused(Error::LeaseNotFound))
            }
            Request::Revoke(id, _) | Request::Expire(id, _) => {
                decide_revoke(&mut self.state, *id, open)
            }
        };
        let mut decided = Decided {
            waiting,
            answer: evaluation.answer,
            grows: evaluation.grows,
        };
        // A replica may have been deposed without knowing. Only an append proves that it was not.
        if evaluation.depends_on <= self.visible && self.role.is_none() {
            decided.set_revision(self.visible);
            decided.respond(&mut self.wake_list);
        } else {
            open.decided.push(decided);
        }
    }

    fn decide_compact(&mut self, requested: Revision, open: &mut OpenBatch) -> Evaluation {
        // Only a durable revision can be compacted.
        let current = self.visible;
        let compacted = self.state.compact_revision;
        if requested > current {
            return Evaluation::after_batch(Answer::Refused(Error::Future { requested, current }));
        }
        if requested <= compacted {
            let error = Error::Compacted {
                requested,
                compacted,
            };
            return Evaluation::after_batch(Answer::Refused(error));
        }
        self.state.raise_compact_revision(requested);
        Entry::CompactRevision(requested).encode(&mut open.payload);
        Evaluation::after_batch(Answer::Revision(self.state.revision))
    }

    /// Sends a batch to the engine. An empty one's responses follow the last batch in flight
    /// instead.
    fn submit_batch(&mut self, open: OpenBatch) {
        if self.role.is_some() {
            // A replica appends even a blank batch, because its responses need the proof that it
            // still leads.
            self.state.position += 1;
        } else if codec::is_blank(&open.payload) {
            match self.window.batches.back_mut() {
                Some(last) => last.decided.extend(open.decided),
                None => {
                    for decided in open.decided {
                        decided.respond(&mut self.wake_list);
                    }
                }
            }
            return;
        }
        let batch = Batch {
            previous: open.previous,
            last: self.state.revision,
            payload: open.payload.freeze(),
        };
        add(&self.shared.counters.log_bytes, batch.payload.len());
        self.send_new(batch, Chunk::new(open.changes), open.puts, open.decided);
    }
}

fn decide_txn(state: &mut State, txn: &Txn, open: &mut OpenBatch) -> Evaluation {
    match evaluate(state, txn) {
        Ok(outcome) => {
            let grows = outcome.events.iter().any(is_put) && !is_compaction_claim(state, txn);
            if !outcome.answer.succeeded && injected(Fault::LostCompareTakes) {
                state.revision = state.revision.next();
            }
            open.record(outcome.events, outcome.puts);
            Evaluation {
                answer: Answer::Txn(outcome.answer),
                depends_on: outcome.depends_on,
                grows,
            }
        }
        Err(Refusal::Error(error)) => Evaluation::after_batch(Answer::Refused(error)),
        // Nothing was changed, and evicted values are durable, so respond at once.
        Err(Refusal::Cold(stored_records)) => Evaluation {
            answer: Answer::Cold(stored_records),
            depends_on: Revision::ZERO,
            grows: false,
        },
    }
}

fn decide_grant(state: &mut State, id: LeaseId, ttl: Duration, open: &mut OpenBatch) -> Evaluation {
    if state.lease(id).is_some() {
        return Evaluation::after_batch(Answer::Refused(Error::LeaseExists));
    }
    let id = if id.is_some() {
        id
    } else {
        state.choose_lease()
    };
    state.grant(id, ttl);
    Entry::Grant { id, ttl }.encode(&mut open.payload);
    let mut evaluation = Evaluation::after_batch(Answer::Granted(id, ttl));
    evaluation.grows = true;
    evaluation
}

fn decide_revoke(state: &mut State, id: LeaseId, open: &mut OpenBatch) -> Evaluation {
    if state.lease(id).is_none() {
        return Evaluation::after_batch(Answer::Refused(Error::LeaseNotFound));
    }
    let mut revision = state.revision.next();
    let keys = state.lease_keys(id);
    let gone = keys.iter().enumerate().filter_map(|(index, key)| {
        if index > 0 && injected(Fault::ExpiryInParts) {
            revision = revision.next();
        }
        delete_key(state, key, revision)
    });
    let events: Vec<ChangeEvent> = gone.collect();
    if !events.is_empty() {
        state.revision = revision;
    }
    open.record(events, Vec::new());
    state.forget_lease(id);
    Entry::Revoke(id).encode(&mut open.payload);
    Evaluation::after_batch(Answer::Revision(state.revision))
}
