//! Makes a tower layer of a stage of the request path.

use std::convert::Infallible;
use std::sync::Arc;

use futures_util::FutureExt as _;
use http::Response;
use sluice_core::body::Body;
use sluice_core::status::Refusal;
use tower::layer::layer_fn;
use tower::{Layer, Service, ServiceExt as _, service_fn};

use super::exchange::Exchange;

/// Any part of the request path. Rejections are responses, so it cannot fail.
pub(super) trait ExchangeService:
    Service<Box<Exchange>, Response = Response<Body>, Error = Infallible, Future: Send>
    + Clone
    + Send
    + Sync
    + 'static
{
}

impl<S> ExchangeService for S where
    S: Service<Box<Exchange>, Response = Response<Body>, Error = Infallible, Future: Send>
        + Clone
        + Send
        + Sync
        + 'static
{
}

/// A step that passes a request on or rejects it.
pub(super) trait RequestStage: Send + Sync + 'static {
    fn run(&self, exchange: &mut Exchange) -> impl Future<Output = Result<(), Refusal>> + Send;
}

/// The layer that runs `stage` before its inner service.
pub(super) fn stage<S: ExchangeService>(
    stage: impl RequestStage,
) -> impl Layer<S, Service: ExchangeService> {
    let stage = Arc::new(stage);
    layer_fn(move |inner: S| {
        // One `Arc`, so that a clone does not grow with the stack.
        let shared = Arc::new((Arc::clone(&stage), inner));
        service_fn(move |mut exchange: Box<Exchange>| {
            let shared = Arc::clone(&shared);
            let running = async move {
                let (stage, inner) = &*shared;
                if let Err(refusal) = stage.run(&mut exchange).await {
                    return Ok(exchange.reject(refusal));
                }
                inner.clone().oneshot(exchange).await
            };
            running.boxed()
        })
    })
}
