//! Applies circuit breakers, rate rules and load shedding, and waits in a rule's queue.

use std::sync::Arc;

use sluice_core::runtime::clock;
use sluice_core::runtime::memory::Memory;
use sluice_core::status::Refusal;
use sluice_observe::audit::Recorder;
use sluice_policy::rules::Entry;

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
}

impl RequestStage for Limit {
    async fn run(&self, exchange: &mut Exchange) -> Result<(), Refusal> {
        let (info, caller) = (exchange.info.get(), exchange.caller.get());
        let trace = &mut exchange.trace;
        let started = trace.start_span();
        // With the impersonator: a tripped client stays tripped whatever name it acts under.
        let entry = exchange.route.get().flows.enter_from(
            Some(exchange.client.ip()),
            info,
            &caller.user,
            caller.impersonator.as_deref(),
            trace.user_agent(),
            clock::now(),
        );
        trace.end_span(span::MATCH, started);
        let entry = entry?;
        if !entry.is_exempt() {
            self.recorder.admit()?;
            // Consecutive ids differ, which spreads the Retry-After of clients that come together.
            let jitter = trace.id().0;
            let impersonator = caller.impersonator.as_deref();
            trace.set_reservation(self.memory.enter_as(
                info,
                &caller.user,
                impersonator,
                jitter,
            )?);
        }
        exchange.admission = match entry {
            Entry::Admitted(admission) => admission,
            Entry::Waiting(waiting) => {
                let began = clock::now();
                let admitted = waiting.turn(clock::now).await;
                trace.record_wait(began);
                admitted?
            }
        };
        trace.set_admission(&exchange.admission);
        Ok(())
    }
}
