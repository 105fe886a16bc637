//! Waiting in the queues of `inFlight` limits.
//!
//! A request that waits takes the permits of later rules only afterwards. Otherwise the queue of one
//! client would use up a limit for all, and two requests could wait for each other. A request leaves
//! its queue by being dropped.

use std::sync::Arc;
use std::time::Duration;

use sluice_ratelimit::{InFlight, Joined, Moment, Permit, QueueSlot, Rejection};
use tokio::sync::oneshot;

use super::admission::Ticket;
use super::live::{Counters, LiveState, RuleState, Waiter};
use super::refuse::{BucketLabel, Rejected};
use super::spec::QueueSpec;

#[cfg(test)]
mod tests;

/// A concurrency limit of one rule, for one key.
#[derive(Debug)]
pub(super) struct PermitSource {
    pub(super) rule: Arc<RuleState>,
    pub(super) counters: Arc<Counters>,
    pub(super) count: Arc<InFlight>,
    pub(super) max: u32,
    pub(super) queue: Option<QueueSpec>,
    pub(super) label: BucketLabel,
}

pub(super) enum Acquired {
    Now(Permit),
    Queued(Turn),
}

impl PermitSource {
    /// Takes a permit or joins the queue. `take_token` runs once either is certain, so a request
    /// that is over the rate does not wait.
    pub(super) fn acquire(
        self,
        live: &LiveState,
        at: Moment,
        take_token: impl FnOnce() -> Result<(), Rejected>,
    ) -> Result<Acquired, Rejected> {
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
        let slot = match joined {
            Joined::Now(permit) => return Ok(Acquired::Now(permit)),
            Joined::Later(slot) => slot,
        };
        let waiting = called.zip(self.counters.start_wait(&self.rule));
        let (called, waiter) = waiting.ok_or_else(|| self.refuse_at(live, at))?;
        Ok(Acquired::Queued(Turn {
            _slot: slot,
            called,
            source: self,
            _waiter: waiter,
        }))
    }

    pub(super) fn refuse_at(&self, live: &LiveState, at: Moment) -> Rejected {
        self.refuse(&self.count.reject(self.max, at, live.noise(at)))
    }

    fn refuse(&self, rejection: &Rejection) -> Rejected {
        self.label.reject(&self.rule, rejection)
    }
}

/// A position in a queue, counted as long as it is held.
#[derive(Debug)]
pub(super) struct Turn {
    // Dropped before the receiver, so that no permit is sent to a request that has left.
    _slot: QueueSlot,
    called: oneshot::Receiver<Permit>,
    pub(super) source: PermitSource,
    _waiter: Waiter,
}

impl Turn {
    /// `None` after a timeout. A permit that arrives together with the timeout is taken.
    pub(super) async fn ticket(&mut self) -> Option<Ticket> {
        let wait = self.source.queue.map_or(Duration::ZERO, |queue| queue.wait);
        let permit = match tokio::time::timeout(wait, &mut self.called).await {
            Ok(called) => called.ok(),
            Err(_) => self.called.try_recv().ok(),
        };
        Some(Ticket::new(&self.source.rule, false, permit?))
    }
}
