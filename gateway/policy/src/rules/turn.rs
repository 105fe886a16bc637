//! Waiting in the queues of `inFlight` limits.
//!
//! A request that waits takes the permits of later rules only afterwards. Otherwise the queue of one
//! client would use up a limit for all, and two requests could wait for each other. A request leaves
//! its queue by being dropped.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_ratelimit::{InFlight, Joined, Moment, Permit, QueueSlot, Rejection};
use tokio::sync::oneshot;

use super::admission::{Admission, Ticket};
use super::live::{LiveState, RuleState};
use super::refuse;
use super::spec::QueueSpec;
use super::token::Token;

#[cfg(test)]
mod tests;

/// The `inFlight` limit of one rule, for one key.
#[derive(Debug)]
pub(super) struct PermitSource {
    pub(super) rule: Arc<RuleState>,
    pub(super) count: Arc<InFlight>,
    pub(super) max: u32,
    pub(super) queue: Option<QueueSpec>,
    /// The limit in words, for a rejection.
    pub(super) text: Arc<str>,
}

pub(super) enum Acquired {
    Now(Ticket),
    Queued(Turn),
}

impl PermitSource {
    /// Takes a permit or joins the queue. `take_token` runs once either is certain, so a request
    /// that is over the rate does not wait.
    pub(super) fn acquire(
        self,
        live: &Arc<LiveState>,
        at: Moment,
        take_token: impl FnOnce() -> Result<(), Refusal>,
    ) -> Result<Acquired, Refusal> {
        let mut called = None;
        let call = || {
            let (sender, receiver) = oneshot::channel();
            called = Some(receiver);
            move |permit| drop(sender.send(permit))
        };
        let limits = (self.max, self.queue.map_or(0, |queue| queue.max));
        let joined = self.count.join(limits, at, live.noise(at), call);
        let joined = joined.map_err(|rejection| self.refuse(&rejection))?;
        take_token()?;
        match (joined, called) {
            (Joined::Now(permit), _) => Ok(Acquired::Now(Ticket::new(&self.rule, false, permit))),
            (Joined::Later(slot), Some(called)) if live.may_wait() => {
                self.rule.tally.waited.fetch_add(1, Ordering::Relaxed);
                self.rule.tally.waiting.fetch_add(1, Ordering::Relaxed);
                Ok(Acquired::Queued(Turn {
                    _slot: slot,
                    called,
                    source: self,
                    live: Arc::clone(live),
                }))
            }
            (Joined::Later(_), _) => Err(self.refuse_at(live, at)),
        }
    }

    fn refuse_at(&self, live: &LiveState, at: Moment) -> Refusal {
        self.refuse(&self.count.reject(self.max, at, live.noise(at)))
    }

    fn refuse(&self, rejection: &Rejection) -> Refusal {
        self.rule.count_refusal(rejection.reason);
        refuse::by_limit(&self.rule.id, &self.text, rejection)
    }
}

/// A position in a queue, counted as long as it is held.
#[derive(Debug)]
pub(super) struct Turn {
    // Dropped before the receiver, so that no permit is sent to a request that has left.
    _slot: QueueSlot,
    called: oneshot::Receiver<Permit>,
    source: PermitSource,
    live: Arc<LiveState>,
}

impl Turn {
    /// `None` after a timeout. A permit that arrives together with the timeout is taken.
    async fn ticket(&mut self) -> Option<Ticket> {
        let wait = self.source.queue.map_or(Duration::ZERO, |queue| queue.wait);
        let permit = match tokio::time::timeout(wait, &mut self.called).await {
            Ok(called) => called.ok(),
            Err(_) => self.called.try_recv().ok(),
        };
        Some(Ticket::new(&self.source.rule, false, permit?))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.source
            .rule
            .tally
            .waiting
            .fetch_sub(1, Ordering::Relaxed);
        self.live.go_on();
    }
}

/// What a queued request still needs, and what it must return if it is rejected.
#[derive(Debug)]
pub(super) struct Pending {
    pub(super) turn: Turn,
    pub(super) later: std::vec::IntoIter<PermitSource>,
    pub(super) tokens: Vec<Token>,
}

impl Pending {
    /// Takes the permits of later rules, up to the next queue. Returns whether it joined one.
    fn advance(&mut self, admission: &mut Admission) -> Result<bool, Refusal> {
        for source in self.later.by_ref() {
            let live = &self.turn.live;
            match source.acquire(live, live.moment(clock::now()), || Ok(()))? {
                Acquired::Now(ticket) => admission.add(ticket),
                Acquired::Queued(turn) => {
                    self.turn = turn;
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn refund(&mut self) {
        for token in self.tokens.drain(..) {
            token.refund(&self.turn.live);
        }
    }
}

/// A request that may go on when its turn comes.
#[derive(Debug)]
pub struct Waiting {
    pending: Box<Pending>,
    admission: Admission,
}

impl Waiting {
    pub(super) fn new(pending: Pending, admission: Admission) -> Self {
        let pending = Box::new(pending);
        Waiting { pending, admission }
    }

    /// Waits in each queue for as long as its rule allows.
    ///
    /// # Errors
    /// The [`Refusal`] of the limit that had no permit in time. `now` gives the time of a timeout.
    ///
    /// # Cancellation
    /// Dropping the future leaves the queue, and passes on a permit that has arrived.
    pub async fn turn(mut self, now: impl FnOnce() -> Instant) -> Result<Admission, Refusal> {
        while let Some(ticket) = self.pending.turn.ticket().await {
            self.admission.add(ticket);
            let is_queued = self.pending.advance(&mut self.admission);
            if !is_queued.inspect_err(|_| self.pending.refund())? {
                return Ok(self.admission);
            }
        }
        Err(self.give_up(now()))
    }

    /// Does not wait any longer.
    #[must_use]
    pub fn give_up(mut self, now: Instant) -> Refusal {
        self.pending.refund();
        let Turn { source, live, .. } = &self.pending.turn;
        source.refuse_at(live, live.moment(now))
    }
}
