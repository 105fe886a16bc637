//! Renewals of node Leases as a layer. It is above the overload queue, since they take no seats.

use futures_util::future::{BoxFuture, Either};
use http::Response;
use http::header::EXPECT;
use sluice_cache::Renewal;
use sluice_core::body::Body;
use sluice_core::buffer::buffer_body;
use sluice_core::status::Refusal;

use super::backend::Backend;
use super::caller::confirm::{self, Confirmed};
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
        let headers = exchange.request.headers();
        let cache = exchange.features.cache.as_ref();
        let renewal = cache
            .zip(exchange.caller.own_name())
            .and_then(|(cache, user)| cache.renewal(&exchange.info, user, headers));
        match renewal.filter(|_| !headers.contains_key(EXPECT)) {
            None => Either::Left(self.0.call(exchange)),
            Some(renewal) => Either::Right(renew(renewal, exchange, self.0)),
        }
    }
}

/// No apiserver sees this write, so the signature requires a confirmed caller.
async fn write_for(_node: Confirmed, renewal: &mut Renewal, body: &[u8]) -> Option<Response<Body>> {
    renewal.write(body).await
}

/// Boxed, so that other requests do not carry this future.
fn renew<B: Backend>(
    mut renewal: Renewal,
    exchange: &mut Exchange,
    inner: B,
) -> BoxFuture<'_, Result<Response<Body>, Refusal>> {
    Box::pin(async move {
        let body = buffer_body(&mut exchange.request).await?;
        // Only a stale read may skip the caller's proof during an outage. A write never does.
        let is_stale = false;
        let Some(node) = confirm::for_local_response(exchange, is_stale).await else {
            return inner.call(exchange).await;
        };
        exchange.trace.switch_span(Some(span::CACHE));
        if let Some(response) = write_for(node, &mut renewal, &body).await {
            exchange.trace.set_renewed_locally();
            return Ok(response);
        }
        exchange.trace.switch_span(None);
        let (response, content) = inner.call(exchange).await?.into_parts();
        // If the apiserver stored what the gateway would have, the next renewals can be local.
        renewal
            .verify(&body, response.status, &response.headers)
            .await;
        Ok(Response::from_parts(response, content))
    })
}
