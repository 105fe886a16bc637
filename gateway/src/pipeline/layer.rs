//! Makes a tower layer of a stage of the request path.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http::Response;
use sluice_core::body::Body;
use sluice_core::status::Refusal;
use tower::layer::layer_fn;
use tower::{Layer, Service, ServiceExt as _};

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
pub(super) fn stage<T, S>(stage: T) -> impl Layer<S, Service = StageService<T, S>> {
    let stage = Arc::new(stage);
    layer_fn(move |inner| StageService(Arc::new((Arc::clone(&stage), inner))))
}

/// A stage and the rest of the path. One `Arc`, so that a clone does not grow with the stack.
pub(super) struct StageService<T, S>(Arc<(Arc<T>, S)>);

impl<T, S> Clone for StageService<T, S> {
    fn clone(&self) -> Self {
        StageService(Arc::clone(&self.0))
    }
}

impl<T: RequestStage, S: ExchangeService> Service<Box<Exchange>> for StageService<T, S> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut exchange: Box<Exchange>) -> Self::Future {
        let shared = Arc::clone(&self.0);
        Box::pin(async move {
            let (stage, inner) = &*shared;
            if let Err(refusal) = stage.run(&mut exchange).await {
                return Ok(exchange.reject(refusal));
            }
            inner.clone().oneshot(exchange).await
        })
    }
}
