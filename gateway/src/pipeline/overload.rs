//! Overload protection as a layer. Cache hits never get here.
//!
//! Seats are held for one request to an apiserver. A guard that sends several queues for each, and
//! holds none in between, so it cannot wait for itself.

use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::{HeaderMap, Method, Response, StatusCode, Uri};
use http_body::Body as _;
use sluice_core::body::Body;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_guard::ReadQueue;
use sluice_kube::ResponseFuture;
use sluice_policy::overload::{Caller, EtcdWrite, MemoryCharge, Overload, Payload, Permit};
use sluice_policy::{authn, rules};
use sluice_proxy::forward::PreferredEndpoint;
use sluice_proxy::upstream::Cluster;

use super::backend::Backend;
use super::exchange::Exchange;
use super::last_wait::LastWait;
use super::queue::{self, QueueWait, payload_of};
use super::{held_write, object_size};

pub(super) fn caller_of<'a>(
    verdict: &'a authn::Caller,
    client: SocketAddr,
    rules: &'a rules::Admission,
) -> Caller<'a> {
    Caller {
        impersonator: verdict.impersonator.as_ref(),
        subset: rules.subset(),
        is_exempt: rules.is_exempt(),
        ..Caller::new(&verdict.user, client.ip())
    }
}

/// Waits for the request's seats. `None` if it takes none.
pub(super) async fn take_seats(
    exchange: &mut Exchange,
    payload: Payload,
) -> Result<Option<Permit>, Refusal> {
    let overload = exchange.features.overload.as_ref();
    let Some(overload) = overload.filter(|_| Overload::covers(&exchange.info)) else {
        return Ok(None);
    };
    // A list may already have got its seats while it waited for the cache.
    let permit = if let Some(seats) = exchange.seats.take() {
        *seats
    } else {
        let arrived = clock::now();
        let caller = Caller {
            payload,
            ..caller_of(exchange.caller.name(), exchange.client, &exchange.admission)
        };
        let cluster = exchange.route.cluster();
        let headers = exchange.request.headers();
        let entry = queue::enter(overload, cluster, &exchange.info, headers, caller, arrived);
        if let Some(reason) = entry.reason() {
            exchange.trace.last_wait().follow(reason);
        }
        if let Some(would_queue) = entry.would_queue() {
            exchange
                .trace
                .set_would_queue(&overload.settings().name, would_queue);
        }
        let _wait = QueueWait {
            trace: &mut exchange.trace,
            since: entry.is_queued().then_some(arrived),
        };
        overload.wait(entry).await?
    };
    Ok(Some(permit))
}

/// Counts a request for etcd's space and the apiservers' memory, as far as it takes any.
fn start_write(
    exchange: &Exchange,
    permit: Option<&Permit>,
    payload: Payload,
) -> (Option<EtcdWrite>, Option<Box<MemoryCharge>>) {
    let is_write = !exchange.is_probe && !exchange.info.verb().is_read_only();
    let overload = exchange.features.overload.as_ref().filter(|_| is_write);
    let Some((overload, permit)) = overload.zip(permit) else {
        return (None, None);
    };
    let now = clock::now();
    let caller = Caller {
        payload,
        ..caller_of(exchange.caller.name(), exchange.client, &exchange.admission)
    };
    let write = overload.start_write(&exchange.info, caller, now);
    let charge = overload.charge_memory(&exchange.info, caller, permit, now);
    (write, charge.map(Box::new))
}

/// Lets a write through that has found no room in the apiservers' memory, or makes it wait without
/// its seats.
async fn wait_for_memory(
    charge: &mut MemoryCharge,
    permit: &mut Option<Permit>,
    exchange: &mut Exchange,
    payload: Payload,
) -> Result<(), Refusal> {
    if held_write::is_spared(charge, exchange).await? {
        charge.let_through(clock::now());
        return Ok(());
    }
    *permit = None;
    exchange.trace.last_wait().set(held_write::APISERVER_MEMORY);
    let wait = QueueWait {
        trace: &mut exchange.trace,
        since: Some(clock::now()),
    };
    charge.wait().await?;
    drop(wait);
    *permit = take_seats(exchange, payload).await?;
    Ok(())
}

/// Calls the inner backend once the apiservers have capacity for the request.
#[derive(Clone, Copy)]
pub(super) struct Queued<B>(pub(super) B);

impl<B: Backend> Backend for Queued<B> {
    async fn call(self, exchange: &mut Exchange) -> Result<Response<Body>, Refusal> {
        let body_bytes = exchange.request.body().size_hint().exact();
        let payload = payload_of(exchange.request.headers(), body_bytes);
        let mut permit = take_seats(exchange, payload).await?;
        let (write, mut charge) = start_write(exchange, permit.as_ref(), payload);
        // These futures are boxed, so that other requests do not carry them.
        if let Some(write) = write {
            if write.is_over_allowance() {
                Box::pin(held_write::check(&write, exchange)).await?;
            }
            exchange.trace.set_etcd_write(write);
        }
        if let Some(charge) = charge.as_deref_mut().filter(|it| it.is_over_allowance()) {
            Box::pin(wait_for_memory(charge, &mut permit, exchange, payload)).await?;
        }
        if let Some(url) = permit.as_ref().and_then(Permit::preferred_endpoint) {
            exchange.preferred_endpoint = Some(PreferredEndpoint::new(url.clone()));
        }
        let mut response = {
            let request = pin!(self.0.call(exchange));
            match &mut charge {
                Some(charge) => charge.send(request).await?,
                None => request.await?,
            }
        };
        // The charge of a write that has failed is dropped, and so refunded.
        if let Some(mut charge) = charge.filter(|_| response.status().is_success()) {
            if response.status() == StatusCode::CREATED {
                charge.set_created();
            }
            exchange.trace.set_memory_charge(charge);
        }
        // The response to a dry run is not the client's, so it must not set the price.
        if let Some(permit) = permit.filter(|_| !exchange.is_probe) {
            let endpoint = exchange.trace.served.as_ref().map(|it| &*it.endpoint);
            let (held, price) = permit.respond(&exchange.info, endpoint, response, clock::now());
            exchange.trace.price = Some(price);
            response = held;
            if let Some(overload) = &exchange.features.overload
                && response.status().is_success()
            {
                object_size::measure(overload, exchange, payload);
            }
        }
        Ok(response)
    }
}

/// Charges the live reads of guards to the caller whose request needs them. The reads use the
/// gateway's own credential and can go to any endpoint, so they belong to no subset.
pub(super) struct QueuedReads {
    overload: Arc<Overload>,
    cluster: Option<Arc<Cluster>>,
    last_wait: LastWait,
    name: authn::Caller,
    source: IpAddr,
    is_exempt: bool,
}

impl QueuedReads {
    /// `None` if the cluster's overload policy is off.
    pub(super) fn of(exchange: &mut Exchange) -> Option<Self> {
        Some(QueuedReads {
            overload: exchange.features.overload.clone()?,
            cluster: exchange.route.cluster().cloned(),
            last_wait: exchange.trace.last_wait().clone(),
            name: exchange.caller.name().clone(),
            source: exchange.client.ip(),
            is_exempt: exchange.admission.is_exempt(),
        })
    }
}

impl ReadQueue for QueuedReads {
    fn max_wait(&self) -> Duration {
        self.overload.settings().max_wait
    }

    fn run<'a>(
        &'a self,
        uri: Uri,
        headers: HeaderMap,
        read: ResponseFuture<'a>,
    ) -> BoxFuture<'a, Result<Result<Response<Body>, sluice_kube::Error>, Refusal>> {
        Box::pin(async move {
            let info = RequestInfo::parse(&Method::GET, &uri, &HeaderMap::new())?;
            let caller = Caller {
                impersonator: self.name.impersonator.as_ref(),
                is_exempt: self.is_exempt,
                payload: payload_of(&headers, None),
                ..Caller::new(&self.name.user, self.source)
            };
            let cluster = self.cluster.as_ref();
            let now = clock::now();
            let entry = queue::enter(&self.overload, cluster, &info, &headers, caller, now);
            if let Some(reason) = entry.reason() {
                self.last_wait.follow(reason);
            }
            let permit = self.overload.wait(entry).await?;
            // The response teaches the cost model the size of a list.
            let respond = |response| {
                let (response, _price) = permit.respond(&info, None, response, clock::now());
                response
            };
            Ok(read.await.map(respond))
        })
    }
}
