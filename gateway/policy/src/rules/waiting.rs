//! A request that has passed all bans and rates, and waits for a token or for permits.
//!
//! It refers to no table, so a reload does not affect its wait. `FlowTable::recheck` follows that.

use std::sync::Arc;
use std::time::Instant;

use sluice_core::runtime::clock;
use sluice_ratelimit::Permit;

use super::Entry;
use super::admission::{Admission, Ticket};
use super::live::{LiveState, RuleState, Waiter};
use super::refuse::{BucketLabel, Rejected};
use super::token::Token;
use super::turn::{Acquired, PermitSource, Turn};

/// A ticket that a request takes after its wait.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) rule: Arc<RuleState>,
    /// `None` if the rule does not limit concurrency.
    pub(super) source: Option<PermitSource>,
    pub(super) is_long_running: bool,
    /// For the watch of a streaming list, which is not another admission.
    pub(super) is_second: bool,
}

/// What a request has, what it still needs, and what it must return if it is rejected.
#[derive(Debug)]
pub(super) struct Pending {
    pub(super) live: Arc<LiveState>,
    pub(super) admission: Admission,
    pub(super) later: std::vec::IntoIter<Claim>,
    pub(super) tokens: Vec<Token>,
}

impl Pending {
    pub(super) fn wait_for(self, wait: Wait) -> Entry {
        Entry::Waiting(Waiting(Box::new((wait, self))))
    }

    /// Takes the remaining permits, up to the next queue.
    pub(super) fn advance(mut self, now: Instant) -> Result<Entry, Rejected> {
        while let Some(claim) = self.later.next() {
            let acquired = match claim.source {
                Some(source) => source.acquire(&self.live, self.live.moment(now), || Ok(())),
                None => Ok(Acquired::Now(Permit::unlimited())),
            };
            let permit = match acquired.inspect_err(|_| self.refund())? {
                Acquired::Now(permit) => permit,
                Acquired::Queued(turn) => return Ok(self.wait_for(Wait::Permit(turn))),
            };
            let ticket = if claim.is_second {
                Ticket::uncounted(&claim.rule, claim.is_long_running, permit)
            } else {
                Ticket::new(&claim.rule, claim.is_long_running, permit)
            };
            self.admission.add(ticket);
        }
        Ok(Entry::Admitted(self.admission))
    }

    pub(super) fn refund(&mut self) {
        for token in self.tokens.drain(..) {
            token.refund(&self.live);
        }
    }
}

#[derive(Debug)]
pub(super) enum Wait {
    Token {
        due: Instant,
        waiter: Waiter,
        label: BucketLabel,
    },
    Permit(Turn),
}

/// A request that may go on when its turn comes.
#[derive(Debug)]
pub struct Waiting(Box<(Wait, Pending)>);

impl Waiting {
    pub(super) fn admission(&mut self) -> &mut Admission {
        let (_, pending) = &mut *self.0;
        &mut pending.admission
    }

    /// Waits for its tokens, and then in each queue for as long as its rule allows.
    ///
    /// # Errors
    /// The rejection by the limit that had no permit in time. `now` gives the time of a timeout.
    ///
    /// # Cancellation
    /// Dropping the future leaves the queue, and passes on a permit that has arrived.
    pub async fn turn(mut self, now: impl FnOnce() -> Instant) -> Result<Admission, Rejected> {
        loop {
            match &mut *self.0 {
                (Wait::Token { due, .. }, _) => tokio::time::sleep_until((*due).into()).await,
                (Wait::Permit(turn), pending) => match turn.ticket().await {
                    Some(ticket) => pending.admission.add(ticket),
                    None => return Err(self.give_up(now())),
                },
            }
            match self.resume(clock::now())? {
                Entry::Admitted(admission) => return Ok(admission),
                Entry::Waiting(next) => self = next,
            }
        }
    }

    /// When its last token is due; `None` if it waits for a permit.
    #[must_use]
    pub fn due(&self) -> Option<Instant> {
        match &*self.0 {
            (Wait::Token { due, .. }, _) => Some(*due),
            (Wait::Permit(_), _) => None,
        }
    }

    /// Goes on after the current wait, which the caller knows to be over.
    ///
    /// # Errors
    /// The rejection by a limit whose permit it needs next.
    pub fn resume(self, now: Instant) -> Result<Entry, Rejected> {
        let (wait, pending) = *self.0;
        drop(wait);
        pending.advance(now)
    }

    /// Does not wait any longer.
    #[must_use]
    pub fn give_up(self, now: Instant) -> Rejected {
        let (wait, mut pending) = *self.0;
        pending.refund();
        let live = &pending.live;
        match wait {
            Wait::Permit(turn) => turn.source.refuse_at(live, live.moment(now)),
            Wait::Token { waiter, label, .. } => label.cannot_wait(&waiter.rule),
        }
    }
}
