//! The watch cache, as a layer around the forwarding backend.

use std::convert::Infallible;
use std::sync::Arc;

use futures_util::future::Either;
use http::{Method, Response};
use sluice_cache::{Admission, Observation, Outcome, WatchCaller, starts_with_all_objects};
use sluice_core::body::Body;
use sluice_core::mode::Mode;
use sluice_core::request::Verb;
use sluice_core::status::Refusal;
use sluice_policy::authn::{Confirmation, ReviewWait};
use sluice_policy::overload::Permit;
use tower::{ServiceExt as _, service_fn};

use super::caller::confirm;
use super::exchange::Exchange;
use super::layer::ExchangeService;
use super::overload::take_seats;
use super::queue::payload_of;
use super::{limit, span};

/// Serves reads of cached resources where it can, and passes everything else to `upstream`.
pub(super) fn cached<S: ExchangeService>(upstream: S) -> impl ExchangeService {
    service_fn(move |mut exchange: Box<Exchange>| {
        if let Some(cache) = &exchange.features.cache {
            exchange.node_pods = cache.node_pods(&exchange.caller.name().user, &exchange.info);
        }
        let features = &exchange.features;
        let cache = features
            .cache
            .as_ref()
            .or(features.observing_cache.as_ref());
        // Only seats gain from an exact end of the initial events.
        let info = &exchange.info;
        exchange.may_ask_for_bookmark = features.overload.is_some()
            && starts_with_all_objects(info)
            && cache.is_some_and(|it| it.is_local_api(info.group(), info.version()));
        let is_covered = exchange.request.method() == Method::GET
            && cache.is_some_and(|it| it.covers(&exchange.info));
        if is_covered {
            // Boxed, so that other requests do not carry the cache's future.
            Either::Left(Box::pin(read(exchange, upstream.clone())))
        } else {
            Either::Right(upstream.clone().oneshot(exchange))
        }
    })
}

async fn read(
    mut exchange: Box<Exchange>,
    upstream: impl ExchangeService,
) -> Result<Response<Body>, Infallible> {
    let Some(cache) = exchange.features.cache.take() else {
        exchange.observation = observe(&exchange);
        return upstream.oneshot(exchange).await;
    };
    exchange.trace.switch_span(Some(span::CACHE));
    let context = exchange.context();
    // Copies, because confirming the caller needs the whole exchange.
    let info = exchange.info.clone();
    let headers = exchange.request.headers().clone();
    let mut admission = ReadAdmission {
        exchange: &mut exchange,
        seats: None,
    };
    let outcome = cache.read(&context, &info, &headers, &mut admission).await;
    let seats = admission.seats;
    drop((info, headers));
    exchange.trace.set_cache_result(&outcome);
    exchange.trace.switch_span(None);
    match outcome {
        // A list may have waited in a queue, and a ban or a trip may have come meanwhile.
        Outcome::Served(response, _) => Ok(match limit::recheck(&exchange) {
            Ok(()) => {
                note_cached(&exchange);
                exchange.respond(response)
            }
            Err(refusal) => exchange.reject(refusal),
        }),
        Outcome::Rejected(refusal) => Ok(exchange.reject(refusal)),
        Outcome::Forward(mut forwarding) => {
            // A list that has already waited for seats takes them along, so that it does not queue
            // twice.
            match seats.transpose() {
                Ok(seats) => exchange.seats = seats,
                Err(refusal) => return Ok(exchange.reject(refusal)),
            }
            exchange.preferred_endpoint = forwarding.take_preferred_endpoint();
            exchange.relay = forwarding.take_relay();
            if exchange.relay.is_some() {
                note_cached(&exchange);
            }
            Ok(forwarding.finish(Box::pin(upstream.oneshot(exchange)).await?))
        }
    }
}

/// Only a watch has a registration.
fn note_cached(exchange: &Exchange) {
    if let Some(registration) = &exchange.trace.registration {
        registration.note_cached();
    }
}

/// Confirms the caller, and lets a list wait in the overload policy's queue while the cache may still
/// serve it.
struct ReadAdmission<'a> {
    exchange: &'a mut Exchange,
    seats: Option<Result<Box<Permit>, Refusal>>,
}

impl ReadAdmission<'_> {
    fn has_queue(&self) -> bool {
        let overload = self.exchange.features.overload.as_deref();
        overload.is_some_and(|overload| overload.settings().mode == Mode::Enforce)
    }

    /// Queues a list for an apiserver while its token's review goes on. Whichever ends first decides,
    /// so a storm of new pods stays in the cache, and a hung review delays nobody. A watch that starts
    /// with all objects is a list too.
    async fn is_reviewed_before_its_turn(&mut self) -> bool {
        let Some(digest) = self.exchange.caller.passed_token() else {
            return false;
        };
        let info = &self.exchange.info;
        let is_list = info.verb() == Verb::List || starts_with_all_objects(info);
        if !is_list || !self.has_queue() {
            return false;
        }
        let route = self.exchange.route.clone();
        let headers = self.exchange.request.headers().clone();
        let wall = self.exchange.trace.wall();
        let review = route
            .authenticator
            .confirm_token(digest, &headers, wall, ReviewWait::Long);
        tokio::select! {
            biased;
            _ = self.wait_for_seats() => false,
            Ok(Confirmation::Recent | Confirmation::Renewed) = review => true,
        }
    }
}

impl Admission for ReadAdmission<'_> {
    fn is_caller_known(&self) -> bool {
        !self.exchange.caller.is_unverified()
    }

    async fn confirm_caller(&mut self, is_stale: bool) -> bool {
        let mut confirmed = confirm::for_local_response(self.exchange, is_stale).await;
        if confirmed.is_none() && Box::pin(self.is_reviewed_before_its_turn()).await {
            confirmed = confirm::for_local_response(self.exchange, is_stale).await;
        }
        // Without a proof, the cache discards its response and the read is forwarded.
        confirmed.is_some()
    }

    fn watch_caller(&self) -> Option<Arc<dyn WatchCaller>> {
        let registration = self.exchange.trace.registration.as_ref()?;
        let stream = Arc::clone(registration.stream());
        Some(stream)
    }

    async fn wait_for_seats(&mut self) -> bool {
        if !self.has_queue() {
            return true;
        }
        if self.seats.is_none() {
            let payload = payload_of(self.exchange.request.headers(), None);
            let seats = take_seats(self.exchange, payload).await;
            self.seats = seats.map(|permit| permit.map(Box::new)).transpose();
        }
        !matches!(self.seats, Some(Err(_)))
    }
}

/// What a cache in observe mode would do with the read.
fn observe(exchange: &Exchange) -> Option<Box<Observation>> {
    let cache = exchange.features.observing_cache.as_ref()?;
    let info = &exchange.info;
    let headers = exchange.request.headers();
    let observation = cache.observe(&exchange.context(), info, headers);
    Some(Box::new(observation))
}
