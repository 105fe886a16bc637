//! The end of the request path: picks the backend service for each request.
//!
//! Each backend is a service of its own, so a layer can wrap one of them alone.

use std::convert::Infallible;

use futures_util::FutureExt as _;
use http::{Response, StatusCode};
use sluice_core::body::Body;
use sluice_core::status::Refusal;
use sluice_policy::authn::Credential;
use sluice_proxy::forward::{AuthenticateUpstream, forward_to};
use tower::{ServiceExt as _, service_fn};

use super::backend::Backend;
use super::exchange::Exchange;
use super::layer::ExchangeService;
use crate::snapshot::Target;

/// Calls `upstream` or the embedded API server, by the route's target.
pub(super) fn service(upstream: impl ExchangeService) -> impl ExchangeService {
    service_fn(
        move |exchange: Box<Exchange>| match exchange.route.get().target {
            Target::Upstream(_) => upstream.clone().oneshot(exchange).boxed(),
            Target::Api(_) => embedded(exchange).boxed(),
        },
    )
}

/// The backend for real clusters: forwards to one of the kube-apiservers.
#[derive(Clone, Copy)]
pub(super) struct Forward;

impl Backend for Forward {
    async fn call(self, exchange: &mut Exchange) -> Result<Response<Body>, Refusal> {
        super::confirm::require_ca_proof(exchange).await?;
        let Target::Upstream(cluster) = &exchange.route.get().target else {
            unreachable!("dispatch picks the backend by the route's target");
        };
        let context = exchange.context();
        let mut request = std::mem::take(&mut exchange.request);
        if let Some(attempts) = exchange.trace.attempts(request.method()) {
            request.extensions_mut().insert(attempts);
        }
        if exchange.passed_credential.is_some() {
            let extensions = request.extensions_mut();
            extensions.insert(AuthenticateUpstream::default());
        }
        let (info, subset) = (exchange.info.get(), exchange.admission.subset());
        exchange.trace.record_forwarding(exchange.is_probe);
        let served = exchange.trace.served_by();
        let mut result = forward_to(cluster, &context, info, subset, request, served).await;
        cluster.recent_errors().observe(info, &mut result);
        let response = result?;
        if response.status() == StatusCode::UNAUTHORIZED
            && let Some(Credential::ReviewedToken(digest)) = exchange.passed_credential
        {
            Box::pin(exchange.route.get().authenticator.expire_token(digest)).await;
        }
        Ok(response)
    }
}

/// The backend for the embedded API server.
async fn embedded(mut exchange: Box<Exchange>) -> Result<Response<Body>, Infallible> {
    let Target::Api(api) = &exchange.route.get().target else {
        unreachable!("dispatch picks the backend by the route's target");
    };
    let context = exchange.context();
    let request = std::mem::take(&mut exchange.request);
    let response = api.serve(&context, exchange.info.get(), request).await;
    Ok(exchange.respond(response))
}
