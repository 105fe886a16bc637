//! The fast path for writes: many transactions in flight, without a task or a channel for each.
//!
//! The caller submits transactions, flushes them to the sequencer in one step, and collects the
//! results by ticket. Nothing here waits. A transaction that would have to is handed back, to be
//! run with [`Store::txn`].

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::task::Context;

use super::Store;
use crate::Error;
use crate::inbox::Message;
use crate::inbox::mailbox::{Completion, CompletionSender, Mailbox};
use crate::inbox::request::{Request, TxnAttempt, TxnReply, Waiting};
use crate::state::State;
use crate::txn::check::{check, is_read_only};
use crate::txn::evaluate::{Refusal, evaluate};
use crate::txn::{Txn, TxnResult};

pub(crate) use crate::inbox::mailbox::InlineDelivery;

/// One caller's transactions in flight; see [`Store::pipeline`].
pub(crate) struct Pipeline {
    store: Store,
    mailbox: Arc<Mailbox>,
    last_ticket: u64,
    /// Submitted since the last flush.
    outgoing: Vec<Message>,
    /// Reused between calls of [`Pipeline::completed`].
    incoming: Vec<Completion>,
}

/// What became of a submitted transaction.
pub(crate) enum Submitted {
    /// [`Pipeline::completed`] will yield its result under this ticket.
    Queued(u64),
    /// It was decided without the sequencer.
    Ready(Result<SubmitOutcome, Error>),
}

/// The result of a transaction that did not fail.
pub(crate) enum SubmitOutcome {
    /// It ran.
    Done(TxnResult),
    /// Nothing was done: the queue is full, a value must be read from disk, or a replica must
    /// contact the others.
    WouldBlock(Txn),
}

impl Pipeline {
    pub(super) fn new(store: Store) -> Self {
        Pipeline {
            store,
            mailbox: Arc::default(),
            last_ticket: 0,
            outgoing: Vec::new(),
            incoming: Vec::new(),
        }
    }

    /// Lets an idle sequencer deliver a single result on its own thread, through `inline_delivery`.
    pub(crate) fn set_inline_delivery(&self, inline_delivery: Weak<dyn InlineDelivery>) {
        self.mailbox.set_inline_delivery(inline_delivery);
    }

    /// Adds a transaction to the next flush. Errors are those of [`Store::txn`].
    pub(crate) fn submit(&mut self, txn: Txn) -> Submitted {
        let shared = self.store.shared();
        let bytes = match check(&txn, shared.limits()) {
            Ok(bytes) => bytes,
            Err(error) => return Submitted::Ready(Err(error)),
        };
        let is_read_only = is_read_only(&txn);
        if shared.replication.is_some()
            && (is_read_only
                || !shared.is_leading.load(Ordering::Relaxed)
                || self.store.has_failed())
        {
            return Submitted::Ready(Ok(SubmitOutcome::WouldBlock(txn)));
        }
        if is_read_only {
            let mut state = State::clone(&shared.view());
            return Submitted::Ready(match evaluate(&mut state, &txn) {
                Ok(outcome) => Ok(SubmitOutcome::Done(outcome.answer)),
                Err(Refusal::Error(error)) => Err(error),
                Err(Refusal::Cold(_)) => Ok(SubmitOutcome::WouldBlock(txn)),
            });
        }
        if let Err(error) = shared.check_running() {
            return Submitted::Ready(Err(error));
        }
        let Some(permit) = shared.inbox.try_reserve(bytes) else {
            return Submitted::Ready(Ok(SubmitOutcome::WouldBlock(txn)));
        };
        self.last_ticket += 1;
        let reply = TxnReply::Post(CompletionSender::new(&self.mailbox, self.last_ticket));
        self.outgoing.push(Message::Request(Waiting {
            request: Request::Txn(txn, reply),
            permit: Some(permit),
            is_second_try: false,
        }));
        Submitted::Queued(self.last_ticket)
    }

    /// Sends the submitted transactions to the sequencer, in order.
    pub(crate) fn flush(&mut self) {
        if self.outgoing.is_empty() {
            return;
        }
        let shared = self.store.shared();
        shared.inbox.send_all(&mut self.outgoing);
        // Anything left over was refused by a closed inbox.
        for message in self.outgoing.drain(..) {
            if let (Message::Request(waiting), Err(error)) = (message, shared.check_running()) {
                waiting.refuse(error);
            }
        }
    }

    /// The results that have arrived, by ticket. The task of `cx` is woken for the next one.
    pub(crate) fn completed(
        &mut self,
        cx: &Context<'_>,
    ) -> impl Iterator<Item = (u64, Result<SubmitOutcome, Error>)> + use<'_> {
        self.mailbox.take(cx, &mut self.incoming);
        self.incoming.drain(..).map(|completion| {
            let outcome = completion.outcome.map(|result| match result {
                TxnAttempt::Done(answer) => SubmitOutcome::Done(answer),
                TxnAttempt::Cold(txn, _) => SubmitOutcome::WouldBlock(txn),
            });
            (completion.ticket, outcome)
        })
    }
}
