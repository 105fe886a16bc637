//! Applies circuit breakers, rate rules and load shedding, and waits for tokens and permits.
//!
//! The audit event's `bucket` gets the name of the bucket that rejected the request, or else the
//! names of all that it drew from, separated by spaces. A name includes its rule or `share`, as in
//! `limits/lists,user=alice`.

use std::sync::Arc;

use sluice_core::runtime::clock;
use sluice_core::runtime::memory::Memory;
use sluice_core::status::Refusal;
use sluice_observe::audit::Recorder;
use sluice_policy::rules::{Admission, ClientRequest, Entry, Rejected, Waiting};

use super::exchange::Exchange;
use super::layer::RequestStage;
use super::reauthentication::current_route;
use super::span;
use super::upload::unless_rejected;

pub(super) struct Limit {
    pub(super) recorder: Recorder,
    pub(super) memory: Arc<Memory>,
}

fn request_of(exchange: &Exchange) -> ClientRequest<'_> {
    let caller = exchange.caller.name();
    ClientRequest {
        info: &exchange.info,
        user: &caller.user,
        // A tripped client stays tripped whatever name it acts under.
        impersonator: caller.impersonator.as_deref(),
        user_agent: exchange.trace.user_agent(),
        source: Some(exchange.client.ip()),
        is_unverified: exchange.caller.is_unverified(),
    }
}

/// Records the bucket of a rejection, and returns its response.
fn record(rejected: Rejected, exchange: &mut Exchange) -> Refusal {
    if let Some(bucket) = rejected.bucket {
        exchange.trace.set_bucket(bucket);
    }
    *rejected.refusal
}

/// Rejects an admitted request for a trip or a ban that has come while it waited.
pub(super) fn recheck(exchange: &Exchange) -> Result<(), Refusal> {
    // A write can also wait for the seats of a guard's or the bin's reads, which is not recorded.
    if !exchange.trace.has_waited() && exchange.request.method().is_safe() {
        return Ok(());
    }
    let published = &exchange.features.published;
    let route = &exchange.route;
    // A new ban needs a reload, and a trip shows as an open breaker.
    if published.load().generation == exchange.features.generation && !route.flows.has_breakers() {
        return Ok(());
    }
    let newest = current_route(published, &route.name);
    let flows = &newest.as_ref().unwrap_or(route).flows;
    flows.recheck(&request_of(exchange), clock::now())
}

impl Limit {
    /// Rejects the request if the audit log or the memory cannot take it.
    fn shed(&self, exchange: &mut Exchange) -> Result<(), Refusal> {
        let info = &exchange.info;
        let caller = exchange.caller.name();
        // Consecutive ids differ, which spreads the Retry-After of clients that come together.
        let jitter = exchange.trace.id().0;
        let user = &caller.user;
        let impersonator = caller.impersonator.as_deref();
        self.recorder.admit(info, user, impersonator)?;
        exchange.trace.reservation = self.memory.enter_as(info, user, impersonator, jitter)?;
        Ok(())
    }

    async fn wait(&self, waiting: Waiting, exchange: &mut Exchange) -> Result<Admission, Refusal> {
        if let Some(due) = waiting.due() {
            // A request does not count for load shedding while it waits for its token, so it has to
            // pass that check again afterwards.
            exchange.trace.reservation = None;
            // By then the connection takes no new requests, so the retry goes to another process.
            let draining = exchange.connection.drain.ending.cancelled();
            if tokio::time::timeout_at(due.into(), draining).await.is_ok() {
                return Err(record(waiting.give_up(clock::now()), exchange));
            }
            self.shed(exchange)?;
        }
        let turn = waiting.turn(clock::now).await;
        turn.map_err(|rejected| record(rejected, exchange))
    }
}

impl RequestStage for Limit {
    async fn run(&self, exchange: &mut Exchange) -> Result<(), Refusal> {
        let started = exchange.trace.start_span();
        let entry = exchange
            .route
            .flows
            .enter(&request_of(exchange), clock::now());
        exchange.trace.end_span(span::MATCH, started);
        let mut entry = entry.map_err(|rejected| record(rejected, exchange))?;
        // It has its tokens now, even if it is shed or its client leaves while it waits.
        if let Some(buckets) = entry.take_buckets() {
            exchange.trace.set_bucket(buckets);
        }
        if !entry.is_exempt() {
            self.shed(exchange)?;
        }
        exchange.admission = match entry {
            Entry::Admitted(admission) => admission,
            Entry::Waiting(waiting) => {
                let began = clock::now();
                let upload = exchange.features.upload.clone();
                // Boxed, so that the future of every other request stays small.
                let turn = Box::pin(self.wait(waiting, exchange));
                let admitted = unless_rejected(upload.as_deref(), turn).await;
                exchange.trace.record_wait_in(span::LIMIT_WAIT, began);
                let admission = admitted?;
                recheck(exchange)?;
                admission
            }
        };
        exchange.trace.set_admission(&exchange.admission);
        Ok(())
    }
}
