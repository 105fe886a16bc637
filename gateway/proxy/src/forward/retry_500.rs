//! Decides whether a 500 is the endpoint's failure or the correct response to the request.
//!
//! A healthy apiserver also returns 500 for a corrupt object, or when the shared storage fails.
//! Only a retry on another endpoint tells these cases apart, and the client gets that second
//! response. If it is also 500, neither endpoint is marked unhealthy. Anything else counts against
//! the first.

use std::sync::Arc;

use sluice_core::runtime::clock;

use crate::upstream::{AttemptOutcome, Cluster, Endpoint, Ticket, View};

/// The endpoint that returned 500, while the retry is in progress.
#[derive(Default)]
pub(super) struct Suspect(Option<Arc<Endpoint>>);

impl Suspect {
    /// Defers the endpoint's outcome until the retry has finished.
    pub(super) fn set(&mut self, ticket: &Ticket) {
        self.0 = Some(Arc::clone(&ticket.endpoint));
    }

    /// Records the suspect's outcome, and then that of the current attempt.
    pub(super) fn resolve(
        &mut self,
        ticket: &Ticket,
        is_500: bool,
        outcome: AttemptOutcome,
        cluster: &Cluster,
        view: &View,
    ) {
        let outcome = match self.0.take() {
            None => outcome,
            // Both endpoints returned 500, so the error belongs to the request or the shared
            // storage.
            Some(_) if is_500 => AttemptOutcome::Neutral,
            Some(first) => {
                // Only retries that return 500 again use up the speculative budget.
                cluster.speculative_budget.refund();
                first.observe(AttemptOutcome::Failure, &view.spec, clock::now());
                outcome
            }
        };
        ticket.endpoint.observe(outcome, &view.spec, clock::now());
    }
}
