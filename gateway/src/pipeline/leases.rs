//! Renewals of node Leases as a layer. It is above the overload queue, since they take no seats.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either};
use http::header::EXPECT;
use http::{Request, Response, StatusCode};
use sluice_cache::Renewal;
use sluice_core::body::Body;
use sluice_core::status::{Refusal, Stage};

use super::backend::Backend;
use super::exchange::Exchange;

/// An apiserver gives a request a minute.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// The request's declared length is smaller.
const BODY_BYTES_MAX: usize = 16 << 10;

/// Writes a node's renewal of its Lease to the metastore where it can, and passes everything else on.
#[derive(Clone, Copy)]
pub(super) struct Renewing<B>(pub(super) B);

impl<B: Backend> Backend for Renewing<B> {
    fn call(
        self,
        exchange: &mut Exchange,
    ) -> impl Future<Output = Result<Response<Body>, Refusal>> + Send {
        let (caller, headers) = (exchange.caller.get(), exchange.request.headers());
        let cache = (exchange.cache.as_ref()).filter(|_| caller.impersonator.is_none());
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
        let body = buffer(&mut exchange.request).await?;
        if let Some(response) = renewal.write(&body).await {
            exchange.trace.set_renewed_locally();
            return Ok(response);
        }
        let (response, content) = inner.call(exchange).await?.into_parts();
        renewal
            .verify(&body, response.status, &response.headers)
            .await;
        Ok(Response::from_parts(response, content))
    })
}

/// Reads the body, and puts it back.
async fn buffer(request: &mut Request<Body>) -> Result<Bytes, Refusal> {
    let reading = std::mem::take(request.body_mut()).collect_up_to(BODY_BYTES_MAX);
    let Ok(read) = tokio::time::timeout(BODY_TIMEOUT, reading).await else {
        let message = "the request body did not arrive in time; the request was not executed";
        let code = StatusCode::REQUEST_TIMEOUT;
        return Err(Refusal::new(Stage::Request, code, "Timeout", message));
    };
    let message = "the request body is truncated; the request was not executed";
    let body = read.map_err(|_| Refusal::bad_request(Stage::Request, message))?;
    *request.body_mut() = Body::from(body.clone());
    Ok(body)
}
