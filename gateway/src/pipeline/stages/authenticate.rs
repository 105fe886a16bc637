//! Finds out who makes a request, and authorizes impersonation.

use http::StatusCode;
use http::header::EXPECT;
use http::{Request, Version};
use sluice_core::body::{Body, Overdue};
use sluice_core::status::{Refusal, Stage};
use sluice_policy::authn::Verdict;

use crate::pipeline::exchange::Exchange;
use crate::pipeline::layer::RequestStage;
use crate::pipeline::span;
use crate::snapshot::Target;

pub(in crate::pipeline) struct Authenticate;

impl RequestStage for Authenticate {
    async fn run(&self, exchange: &mut Exchange) -> Result<(), Refusal> {
        let started = exchange.trace.start_span();
        let verdict = identify(exchange).await;
        exchange.trace.end_span(span::AUTHN, started);
        let mut verdict = verdict?;
        // Only now, so that the audit log names the slow client.
        reject_overdue_body(&exchange.request)?;
        // The embedded API server authorizes impersonation by its own RBAC.
        let headers = exchange.request.headers();
        if let Target::Api(api) = &exchange.route.get().target
            && let Some(user) = api.acting(&verdict.user, headers).await?
        {
            verdict.impersonator = Some(std::mem::replace(&mut verdict.user, user));
            exchange.trace.set_impersonation(&verdict);
        }
        exchange.caller.set(verdict);
        Ok(())
    }
}

/// Records the caller before impersonation is authorized, so that the audit log says who tried.
async fn identify(exchange: &mut Exchange) -> Result<Verdict, Refusal> {
    let authenticator = &exchange.route.get().authenticator;
    let (headers, trace) = (exchange.request.headers(), &mut exchange.trace);
    let caller = authenticator
        .caller(
            exchange.client.ip(),
            &exchange.connection,
            headers,
            trace.wall(),
        )
        .await?;
    trace.set_user(&caller);
    let verdict = authenticator
        .acting(caller, exchange.info.get(), headers)
        .await?;
    trace.set_impersonation(&verdict);
    Ok(verdict)
}

fn reject_overdue_body(request: &Request<Body>) -> Result<(), Refusal> {
    if request.extensions().get::<Overdue>().is_none() {
        return Ok(());
    }
    if request.version() == Version::HTTP_2 && request.headers().contains_key(EXPECT) {
        let message = "the gateway cannot send 100 Continue over HTTP/2; send the request without \
                       the Expect header, or use HTTP/1.1";
        let code = StatusCode::EXPECTATION_FAILED;
        return Err(Refusal::new(Stage::Request, code, "BadRequest", message));
    }
    let message = "the request body did not arrive in time; the request was not executed";
    Err(Refusal::new(
        Stage::Request,
        StatusCode::REQUEST_TIMEOUT,
        "Timeout",
        message,
    ))
}
