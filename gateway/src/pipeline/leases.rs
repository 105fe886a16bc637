//! Renewals of node Leases as a layer. It is above the overload queue, since they take no seats.

use futures_util::future::{BoxFuture, Either};
use http::Response;
use http::header::EXPECT;
use sluice_cache::Renewal;
use sluice_core::body::Body;
use sluice_core::buffer::buffer_body;
use sluice_core::status::Refusal;

use super::backend::Backend;
use super::exchange::Exchange;
use super::span;

/// Writes a node's renewal of its Lease to the metastore where it can, and passes everything else on.
#[derive(Clone, Copy)]
pub(super) struct Renewing<B>(pub(super) B);

impl<B: Backend> Backend for Renewing<B> {
    fn call(
        self,
        exchange: &mut Exchange,
    ) -> impl Future<Output = Result<Response<Body>, Refusal>> + Send {
        let (caller, headers) = (exchange.caller.get(), exchange.request.headers());
        let cache = (exchange.cache.as_ref())
            .filter(|_| caller.impersonator.is_none() && !exchange.is_unverified);
        let renewal = cache.and_then(|it| it.renewal(exchange.info.get(), &caller.user, headers));
        match renewal.filter(|_| !headers.contains_key(EXPECT)) {
            None => Either::Left(self.0.call(exchange)),
            Some(renewal) => Either::Right(renew(renewal, exchange, self.0)),
        }
    }
}

/// Boxed, so that other requests do not carry this future.
fn renew<B: Backend>(
    mut renewal: Renewal,
    exchange: &mut Exchange,
    inner: B,
) -> BoxFuture<'_, Result<Response<Body>, Refusal>> {
    Box::pin(async move {
        let body = buffer_body(&mut exchange.request).await?;
        if !super::confirm::may_serve(exchange, false).await {
            return inner.call(exchange).await;
        }
        exchange.trace.switch_span(Some(span::CACHE));
        if let Some(response) = renewal.write(&body).await {
            exchange.trace.set_renewed_locally();
            return Ok(response);
        }
        exchange.trace.switch_span(None);
        let (response, content) = inner.call(exchange).await?.into_parts();
        renewal
            .verify(&body, response.status, &response.headers)
            .await;
        Ok(Response::from_parts(response, content))
    })
}
