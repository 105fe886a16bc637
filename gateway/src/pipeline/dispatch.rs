//! The end of the request path: sends each request to its route's target.

use futures_util::FutureExt as _;
use http::{Response, StatusCode};
use sluice_core::body::Body;
use sluice_core::status::Refusal;
use sluice_proxy::forward::{Options, forward};
use tower::{ServiceExt as _, service_fn};

use super::backend::{self, Backend};
use super::caller::confirm;
use super::exchange::Exchange;
use super::layer::ExchangeService;
use super::limit;
use crate::snapshot::Target;

/// Calls the layers of `upstream` for a real cluster. The embedded API server has none.
pub(super) fn service(upstream: impl ExchangeService) -> impl ExchangeService {
    service_fn(move |exchange: Box<Exchange>| match exchange.route.target {
        Target::Upstream(_) => upstream.clone().oneshot(exchange).boxed(),
        Target::Api(_) => backend::service(Dispatch).oneshot(exchange).boxed(),
    })
}

/// The innermost backend: forwards to one of the kube-apiservers, or calls the embedded API server.
#[derive(Clone, Copy)]
pub(super) struct Dispatch;

impl Backend for Dispatch {
    async fn call(self, exchange: &mut Exchange) -> Result<Response<Body>, Refusal> {
        // A read may have been admitted with an expired proof of its CA, in case the cache could
        // serve it. That is not enough to forward it.
        confirm::require_ca_proof(exchange).await?;
        limit::recheck(exchange)?;
        let context = exchange.context();
        let mut request = std::mem::take(&mut exchange.request);
        let cluster = match &exchange.route.target {
            Target::Upstream(cluster) => cluster,
            Target::Api(api) => return Ok(api.serve(&context, &exchange.info, request).await),
        };
        if let Some(attempts) = exchange.trace.attempts(request.method()) {
            request.extensions_mut().insert(attempts);
        }
        let options = Options {
            identity: exchange.identity(),
            subset: exchange.admission.subset(),
            preferred: exchange.preferred_endpoint.take(),
            may_ask_for_bookmark: exchange.may_ask_for_bookmark,
        };
        let info = &exchange.info;
        exchange.trace.record_forwarding(exchange.is_probe);
        let served = &mut exchange.trace.served;
        let mut result = forward(cluster, &context, info, options, request, served).await;
        let caller = context.impersonator.as_ref().unwrap_or(&context.user);
        let errors = cluster.recent_errors();
        errors.observe(info, &caller.name, &mut result);
        let response = result?;
        // The token may have been revoked, so the gateway must not act for it again without a new
        // review.
        if response.status() == StatusCode::UNAUTHORIZED
            && let Some(digest) = exchange.caller.passed_token()
        {
            Box::pin(exchange.route.authenticator.expire_token(digest)).await;
        }
        Ok(response)
    }
}
