//! The end of the request path: picks the backend service for each request.
//!
//! Each backend is a service of its own, so a layer can wrap one of them alone.

use std::convert::Infallible;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http::{Response, StatusCode};
use sluice_core::body::Body;
use sluice_core::status::Refusal;
use sluice_policy::authn::Credential;
use sluice_proxy::forward::{AuthenticateUpstream, forward_to};
use tower::{Service, ServiceExt as _};

use super::backend::Backend;
use super::exchange::Exchange;
use super::layer::ExchangeService;
use crate::snapshot::Target;

/// Calls the service of the route's target.
#[derive(Clone)]
pub(super) struct Dispatch<U, E> {
    upstream: U,
    embedded: E,
}

impl<U, E> Dispatch<U, E> {
    pub(super) fn new(upstream: U, embedded: E) -> Self {
        Dispatch { upstream, embedded }
    }
}

impl<U: ExchangeService, E: ExchangeService> Service<Box<Exchange>> for Dispatch<U, E> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, exchange: Box<Exchange>) -> Self::Future {
        match exchange.route.get().target {
            Target::Upstream(_) => Box::pin(self.upstream.clone().oneshot(exchange)),
            Target::Api(_) => Box::pin(self.embedded.clone().oneshot(exchange)),
        }
    }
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
pub(super) async fn embedded(mut exchange: Box<Exchange>) -> Result<Response<Body>, Infallible> {
    let Target::Api(api) = &exchange.route.get().target else {
        unreachable!("dispatch picks the backend by the route's target");
    };
    let context = exchange.context();
    let request = std::mem::take(&mut exchange.request);
    let response = api.serve(&context, exchange.info.get(), request).await;
    Ok(exchange.respond(response))
}
