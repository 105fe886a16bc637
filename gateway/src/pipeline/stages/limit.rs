//! Applies circuit breakers, rate rules and load shedding, and waits for tokens and permits.

use std::sync::Arc;

use sluice_core::runtime::clock;
use sluice_core::runtime::memory::Memory;
use sluice_core::status::Refusal;
use sluice_observe::audit::Recorder;
use sluice_policy::rules::{Admission, ClientRequest, Entry, Waiting};

use crate::pipeline::confirm::is_impersonating;
use crate::pipeline::exchange::Exchange;
use crate::pipeline::layer::RequestStage;
use crate::pipeline::span;

pub(in crate::pipeline) struct Limit {
    recorder: Recorder,
    memory: Arc<Memory>,
}

impl Limit {
    pub(in crate::pipeline) fn new(recorder: Recorder, memory: Arc<Memory>) -> Self {
        Limit { recorder, memory }
    }

    /// Rejects the request if the audit log or the memory cannot take it.
    fn shed(&self, exchange: &mut Exchange) -> Result<(), Refusal> {
        let (info, caller) = (exchange.info.get(), exchange.caller.get());
        // Consecutive ids differ, which spreads the Retry-After of clients that come together.
        let jitter = exchange.trace.id().0;
        let (user, impersonator) = (&caller.user, caller.impersonator.as_deref());
        self.recorder.admit_request(info, user, impersonator)?;
        let reservation = self.memory.enter_as(info, user, impersonator, jitter)?;
        exchange.trace.set_reservation(reservation);
        Ok(())
    }

    async fn wait(&self, waiting: Waiting, exchange: &mut Exchange) -> Result<Admission, Refusal> {
        if let Some(due) = waiting.due() {
            exchange.trace.set_reservation(None);
            // By then the connection takes no new requests, so the retry goes to another process.
            let draining = exchange.connection.drain.ending.cancelled();
            if tokio::time::timeout_at(due.into(), draining).await.is_ok() {
                return Err(waiting.give_up(clock::now()));
            }
            self.shed(exchange)?;
        }
        waiting.turn(clock::now).await
    }
}

/// Whether a `refuse` rule or a breaker could reject the request, whoever its caller turns out to be.
pub(super) fn could_refuse_some_caller(exchange: &Exchange) -> bool {
    let (source, agent) = (Some(exchange.client.ip()), exchange.trace.user_agent());
    let flows = &exchange.route.get().flows;
    flows.could_refuse_as(
        source,
        exchange.info.get(),
        agent,
        is_impersonating(exchange),
        clock::now(),
    )
}

impl RequestStage for Limit {
    async fn run(&self, exchange: &mut Exchange) -> Result<(), Refusal> {
        let (info, caller) = (exchange.info.get(), exchange.caller.get());
        let trace = &mut exchange.trace;
        let started = trace.start_span();
        let mut request = ClientRequest::new(info, &caller.user);
        // A tripped client stays tripped whatever name it acts under.
        request.impersonator = caller.impersonator.as_deref();
        request.source = Some(exchange.client.ip());
        request.user_agent = trace.user_agent();
        request.is_unverified = exchange.is_unverified;
        let entry = exchange
            .route
            .get()
            .flows
            .enter_request(&request, clock::now());
        trace.end_span(span::MATCH, started);
        let entry = entry?;
        if !entry.is_exempt() {
            self.shed(exchange)?;
        }
        exchange.admission = match entry {
            Entry::Admitted(admission) => admission,
            Entry::Waiting(waiting) => {
                let began = clock::now();
                // Boxed, so that the future of every other request stays small.
                let admitted = Box::pin(self.wait(waiting, exchange)).await;
                exchange.trace.record_wait(began);
                admitted?
            }
        };
        exchange.trace.set_admission(&exchange.admission);
        Ok(())
    }
}
