//! Tracks the batches in flight, oldest first, and decides what their outcomes require.
//!
//! ```text
//! durable          publish it
//! no space         once all later batches are rejected too, undo them all
//! uncertain        once all later outcomes are known, resend it alone
//! fenced, failed   stop
//! ```
//!
//! Only the oldest batch is acted on, so nothing becomes visible out of order.

use std::collections::VecDeque;
use std::time::Instant;

use crate::changelog::log::Chunk;
use crate::cold::StoredRecord;
use crate::engine::{AppendOutcome, Batch, Location};
use crate::inbox::request::Decided;
use crate::state::State;

/// One batch being synced, one queued in the engine, and one being filled. More would only make
/// batches smaller.
pub(crate) const IN_FLIGHT_MAX: usize = 3;

/// A batch that was sent to the engine.
pub(crate) struct InFlight {
    /// Matches an outcome to its append.
    pub(crate) token: u64,
    /// When it was first sent.
    pub(crate) sent: Instant,
    pub(crate) batch: Batch,
    /// What readers see once it is durable.
    pub(crate) state: State,
    pub(crate) chunk: Option<Chunk>,
    pub(crate) puts: Vec<BatchedPut>,
    /// The payload's location, once the engine has reported it.
    pub(crate) place: Option<Location>,
    pub(crate) decided: Vec<Decided>,
    pub(crate) phase: Phase,
    /// An append of it was uncertain, so it may be in the log whatever a later one reports.
    pub(crate) was_uncertain: bool,
}

/// A value that becomes evictable once its batch is durable.
pub(crate) struct BatchedPut {
    pub(crate) record: StoredRecord,
    /// The offset of the encoded record in the batch's payload.
    pub(crate) offset: u64,
}

/// The state of a batch in flight.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Waiting to be resent.
    AwaitingResend,
    /// Waiting for the engine.
    Sent,
    /// The engine has reported its outcome.
    Known(AppendOutcome),
}

/// What to do about the oldest batch.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NextStep {
    /// Wait for more outcomes.
    Wait,
    /// It is durable: make it visible.
    Publish,
    /// It and all later batches did not fit: undo them.
    Undo,
    /// Its outcome is unknown: resend it after a delay.
    Unknown(String),
    /// It is waiting to be resent: send it once any delay has passed.
    Resend,
    /// Stop the store.
    Stop(String),
}

/// The batches in flight.
#[derive(Default)]
pub(crate) struct Window {
    pub(crate) batches: VecDeque<InFlight>,
    /// How many at the front were there at the last [`Window::mark`].
    marked: usize,
    /// One batch at a time: a shared log has a high cost per append, so larger batches are better.
    is_serial: bool,
}

impl Window {
    pub(crate) fn new(is_serial: bool) -> Self {
        Window {
            is_serial,
            ..Window::default()
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Marks what is in flight: the engine may have it already.
    pub(crate) fn mark(&mut self) {
        self.marked = self.batches.len();
    }

    /// Whether something marked is still in flight.
    pub(crate) fn has_marked(&self) -> bool {
        self.marked > 0
    }

    /// Removes the oldest batch, which is durable.
    pub(crate) fn pop(&mut self) -> Option<InFlight> {
        self.marked = self.marked.saturating_sub(1);
        self.batches.pop_front()
    }

    /// Removes all batches.
    pub(crate) fn drain(&mut self) -> Vec<InFlight> {
        self.marked = 0;
        self.batches.drain(..).collect()
    }

    /// Whether another batch may be sent. None may while an outcome is uncertain.
    pub(crate) fn has_capacity(&self) -> bool {
        let limit = if self.is_serial { 1 } else { IN_FLIGHT_MAX };
        self.batches.len() < limit && !self.batches.iter().any(|b| b.was_uncertain)
    }

    /// Records an outcome.
    pub(crate) fn report(&mut self, token: u64, outcome: AppendOutcome, place: Option<Location>) {
        let batch = self.batches.iter_mut().find(|b| b.token == token);
        if let Some(batch) = batch {
            batch.place = place;
            batch.phase = Phase::Known(outcome);
        }
    }

    /// What the outcomes known so far require.
    pub(crate) fn next_step(&self) -> NextStep {
        let Some(oldest) = self.batches.front() else {
            return NextStep::Wait;
        };
        let outcome = match &oldest.phase {
            Phase::AwaitingResend => return NextStep::Resend,
            Phase::Sent => return NextStep::Wait,
            Phase::Known(outcome) => outcome,
        };
        let behind = || self.batches.iter().skip(1);
        let all_known = behind().all(|batch| batch.phase != Phase::Sent);
        match outcome {
            AppendOutcome::Durable => NextStep::Publish,
            AppendOutcome::Fenced => NextStep::Stop("another holder took the lock".to_owned()),
            AppendOutcome::Failed { reason } => NextStep::Stop(reason.clone()),
            // Undoing and resending include the later batches, so their outcomes come first.
            _ if !all_known => NextStep::Wait,
            AppendOutcome::NoSpace if !oldest.was_uncertain => NextStep::Undo,
            // An earlier attempt may be in the log, so its revisions must not be assigned again.
            AppendOutcome::NoSpace => NextStep::Unknown("no room to settle it".to_owned()),
            AppendOutcome::Uncertain { reason } => NextStep::Unknown(reason.clone()),
        }
    }

    /// Marks all batches to be resent in order.
    pub(crate) fn mark_all_uncertain(&mut self) {
        for batch in &mut self.batches {
            batch.was_uncertain = true;
            batch.phase = Phase::AwaitingResend;
        }
    }
}
