//! Makes a patch wait for its turn while a crowd of clients changes its object.

use http::Response;
use http_body::Body as _;
use sluice_core::body::Body;
use sluice_core::buffer::buffer_body;
use sluice_core::request::Verb;
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_policy::overload::{Patch, WaitReason};

use super::backend::Backend;
use super::exchange::Exchange;
use super::overload::caller_of;
use super::queue::QueueWait;

/// Calls the inner backend once few enough other patches of the object run.
#[derive(Clone, Copy)]
pub(super) struct InTurn<B>(pub(super) B);

impl<B: Backend> Backend for InTurn<B> {
    async fn call(self, exchange: &mut Exchange) -> Result<Response<Body>, Refusal> {
        let mut patch = start_patch(exchange);
        if let Some(patch) = patch.as_mut().filter(|patch| patch.needs_turn()) {
            // Boxed, so that other requests do not carry this future.
            Box::pin(wait_for_turn(patch, exchange)).await?;
        }
        let sent = patch.map(|patch| (patch, clock::now()));
        let response = self.0.call(exchange).await?;
        let Some((patch, sent_at)) = sent else {
            return Ok(response);
        };
        let now = clock::now();
        Ok(patch.respond(response, now.saturating_duration_since(sent_at), now))
    }
}

fn start_patch(exchange: &Exchange) -> Option<Patch> {
    // A guard's dry run has the `info` of the request that it checks.
    if exchange.info.verb() != Verb::Patch || exchange.is_probe {
        return None;
    }
    let overload = exchange.features.overload.as_ref()?;
    let mut caller = caller_of(exchange.caller.name(), exchange.client, &exchange.admission);
    caller.payload.body_bytes = exchange.request.body().size_hint().exact();
    overload.start_patch(&exchange.info, caller)
}

async fn wait_for_turn(patch: &mut Patch, exchange: &mut Exchange) -> Result<(), Refusal> {
    buffer_body(&mut exchange.request).await?;
    let arrived = clock::now();
    if !patch.take_turn(arrived) {
        return Ok(());
    }
    let reason = WaitReason::SharedObject.as_str();
    exchange.trace.last_wait().set(reason);
    let _wait = QueueWait {
        trace: &mut exchange.trace,
        since: Some(arrived),
    };
    patch.wait().await
}
