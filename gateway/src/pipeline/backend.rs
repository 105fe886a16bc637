//! The part of the request path that a layer can call several times for one client request.
//!
//! An `ExchangeService` consumes the exchange, and so ends the client's request. A `Backend` only
//! borrows it, and each call is one request to an apiserver.

use std::convert::Infallible;
use std::pin::pin;

use http::Response;
use sluice_core::body::Body;
use sluice_core::status::Refusal;
use tower::service_fn;

use super::exchange::Exchange;
use super::layer::ExchangeService;
use super::upload::unless_rejected;

/// Sends requests as the exchange's caller. A layer wraps an inner backend.
pub(super) trait Backend: Copy + Send + Sync + 'static {
    /// Takes `exchange.request` and sends it. To call again, put another request there.
    fn call(
        self,
        exchange: &mut Exchange,
    ) -> impl Future<Output = Result<Response<Body>, Refusal>> + Send;
}

/// The service that calls `backend` once, and finishes the exchange with the result.
pub(super) fn service(backend: impl Backend) -> impl ExchangeService {
    service_fn(move |mut exchange: Box<Exchange>| async move {
        let upload = exchange.features.upload.take();
        let result = unless_rejected(upload.as_deref(), pin!(backend.call(&mut exchange))).await;
        Ok::<_, Infallible>(match result {
            Ok(response) => exchange.respond(response),
            Err(refusal) => exchange.reject(refusal),
        })
    })
}
