//! Overload protection around the forwarder. Cache hits and denied writes never get here.

use std::convert::Infallible;

use http::Response;
use sluice_core::body::Body;
use sluice_core::runtime::clock;
use sluice_policy::overload::{Caller, Overload};
use sluice_proxy::forward::PreferredEndpoint;

use super::dispatch;
use super::exchange::Exchange;

/// Forwards a request once the apiservers have room for it.
pub(super) async fn forward(mut exchange: Box<Exchange>) -> Result<Response<Body>, Infallible> {
    let overload = exchange.overload.take();
    let mut permit = None;
    if let Some(overload) = overload.filter(|_| Overload::covers(exchange.info.get())) {
        let (verdict, arrived) = (exchange.caller.get(), clock::now());
        let mut caller = Caller::new(&verdict.user, exchange.client.ip());
        caller.impersonator = verdict.impersonator.as_ref();
        caller.subset = exchange.admission.subset();
        caller.is_exempt = exchange.admission.is_exempt();
        let entry = overload.enter(exchange.info.get(), caller, arrived);
        let waits = entry.is_queued();
        let admitted = overload.wait(entry).await;
        if waits {
            exchange.trace.record_wait(arrived);
        }
        let admitted = match admitted {
            Ok(admitted) => admitted,
            Err(refusal) => return Ok(exchange.reject(refusal)),
        };
        if let Some(url) = admitted.preferred_endpoint() {
            let preferred = PreferredEndpoint::new(url.clone());
            exchange.request.extensions_mut().insert(preferred);
        }
        permit = Some(admitted);
    }
    let mut response = match dispatch::forward(&mut exchange).await {
        Ok(response) => response,
        Err(refusal) => return Ok(exchange.reject(refusal)),
    };
    if let Some(permit) = permit {
        let endpoint = exchange.trace.served_by().as_ref().map(|it| &*it.endpoint);
        let (held, price) = permit.respond(exchange.info.get(), endpoint, response, clock::now());
        exchange.trace.set_price(price);
        response = held;
    }
    Ok(exchange.respond(response))
}
