//! Guards as a layer. Each request that they derive is one call of the inner backend.

use std::sync::Arc;

use futures_util::future::{BoxFuture, Either};
use http::{HeaderMap, Request, Response};
use sluice_core::body::Body;
use sluice_core::identity::UserInfo;
use sluice_core::status::Refusal;
use sluice_guard::inline::{self, Caller, Upstream};
use sluice_guard::{ClusterGuards, ReadQueue};

use super::backend::Backend;
use super::caller::confirm;
use super::exchange::Exchange;
use super::overload::QueuedReads;
use super::{bin, span};

/// Checks guarded writes, and passes everything else on.
#[derive(Clone, Copy)]
pub(super) struct Guarded<B>(pub(super) B);

impl<B: Backend> Backend for Guarded<B> {
    fn call(
        self,
        exchange: &mut Exchange,
    ) -> impl Future<Output = Result<Response<Body>, Refusal>> + Send {
        let info = &exchange.info;
        let user = presumed_user(exchange);
        let guards = exchange.features.guards.as_ref();
        match guards
            .filter(|it| inline::needs_check(it, info, user))
            .cloned()
        {
            None => Either::Left(self.0.call(exchange)),
            Some(guards) => Either::Right(check(guards, exchange, self.0)),
        }
    }
}

/// The user that selects the guards before the caller is confirmed.
fn presumed_user(exchange: &Exchange) -> &UserInfo {
    match exchange.caller.own_name() {
        Some(user) => user,
        None => inline::unknown_user(),
    }
}

/// Boxed, so that other requests do not carry this future.
fn check<B: Backend>(
    guards: Arc<ClusterGuards>,
    exchange: &mut Exchange,
    inner: B,
) -> BoxFuture<'_, Result<Response<Body>, Refusal>> {
    Box::pin(async move {
        exchange.trace.switch_span(Some(span::GUARDS));
        let info = exchange.info.clone();
        let user = presumed_user(exchange).clone();
        let request = std::mem::take(&mut exchange.request);
        let reads = QueuedReads::of(exchange);
        let queue = reads.as_ref().map(|it| it as &dyn ReadQueue);
        let mut upstream = Inner { exchange, inner };
        inline::check_and_send(&guards, &info, &user, request, &mut upstream, queue).await
    })
}

struct Inner<'a, B> {
    exchange: &'a mut Exchange,
    inner: B,
}

impl<B: Backend> Upstream for Inner<'_, B> {
    fn caller(&mut self, headers: &HeaderMap) -> BoxFuture<'_, Result<Caller, Refusal>> {
        self.exchange.request.headers_mut().clone_from(headers);
        Box::pin(async move {
            Ok(match confirm::by_reviews(self.exchange).await? {
                Some(confirmed) => Caller::Authenticated(confirmed.into_user()),
                None => Caller::Unknown,
            })
        })
    }

    fn is_saved(&self) -> bool {
        bin::applicable(self.exchange).is_some()
    }

    fn send(&mut self, request: Request<Body>) -> BoxFuture<'_, Result<Response<Body>, Refusal>> {
        self.exchange.request = request;
        self.exchange.is_probe = false;
        Box::pin(async move {
            self.exchange.trace.switch_span(None);
            let result = self.inner.call(self.exchange).await;
            self.exchange.trace.switch_span(Some(span::GUARDS));
            result
        })
    }

    fn dry_run(
        &mut self,
        request: Request<Body>,
    ) -> BoxFuture<'_, Result<Response<Body>, Refusal>> {
        self.exchange.request = request;
        self.exchange.is_probe = true;
        Box::pin(self.inner.call(self.exchange))
    }

    fn record(&mut self, observed: &[Arc<str>], overridden: &[Arc<str>]) {
        self.exchange
            .trace
            .set_guard_results(observed.iter(), overridden);
    }
}
