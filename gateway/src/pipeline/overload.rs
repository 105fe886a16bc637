//! Overload protection as a layer. Cache hits never get here.
//!
//! Seats are held for one request to an apiserver. A guard that sends several queues for each, and
//! holds none in between, so it cannot wait for itself.

use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use http::header::ACCEPT;
use http::{HeaderMap, Method, Response, StatusCode, Uri};
use http_body::Body as _;
use serde_json::Value;
use sluice_core::body::Body;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_guard::ReadQueue;
use sluice_kube::{Client, Limits, Path, ResponseFuture};
use sluice_policy::overload::{Caller, Entry, EtcdWrite, MemoryCharge, Overload, Payload, Permit};
use sluice_policy::{authn, rules};
use sluice_proxy::forward::PreferredEndpoint;

use super::backend::Backend;
use super::exchange::Exchange;
use super::trace::Trace;
use super::{held_write, object_size, span};

/// Records a wait in a queue when it is dropped, and so also if the client gives up.
struct QueueWait<'a> {
    trace: &'a mut Trace,
    since: Option<Instant>,
}

impl Drop for QueueWait<'_> {
    fn drop(&mut self) {
        if let Some(since) = self.since {
            self.trace.record_wait_in(span::OVERLOAD_QUEUE, since);
        }
    }
}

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

fn payload_of(headers: &HeaderMap, body_bytes: Option<u64>) -> Payload {
    let accept = headers.get(ACCEPT);
    let accept = accept.and_then(|it| it.to_str().ok()).unwrap_or_default();
    Payload {
        body_bytes,
        is_partial: accept.contains("as=Table") || accept.contains("as=PartialObjectMetadata"),
    }
}

/// The endpoint that the forwarder will choose whatever its load, as for a namespace's creates.
fn bound_endpoint(exchange: &Exchange) -> Option<Arc<str>> {
    exchange.route.cluster()?.bound_endpoint(
        &exchange.info,
        exchange.request.headers(),
        &exchange.caller.name().user.name,
        exchange.client.ip(),
        exchange.admission.subset(),
    )
}

/// Counts the Events that a waiting request would scan, if the policy asks for that.
///
/// The list has the gateway's own credential, because the caller may only have the right to watch.
/// It is a task of its own, since other requests wait for it even if this one is cancelled.
fn count_events(overload: &Arc<Overload>, entry: &Entry, exchange: &Exchange) {
    let count = overload.start_event_count(entry, clock::now());
    let Some((count, cluster)) = count.zip(exchange.route.cluster()) else {
        return;
    };
    // Both groups of Events serve the same objects.
    let path = match exchange.info.namespace() {
        "" => Path::fixed("/api/v1"),
        namespace => Path::fixed("/api/v1/namespaces").join(namespace),
    };
    let request = sluice_kube::Request::get(path.join("events")).param("limit", 1);
    let overload = Arc::clone(overload);
    let cluster = Arc::clone(cluster);
    tokio::spawn(async move {
        let sent = Client::new(&*cluster, Limits::SMALL).send(request).await;
        let bytes = sent.as_ref().map_or(0, |it| it.body.len() as u64);
        match sent.and_then(sluice_kube::Response::json) {
            Ok(page) => {
                if let Some(events) = collection_length(&page) {
                    overload.record_event_count(count, events, bytes, clock::now());
                }
            }
            Err(error) => tracing::debug!(%error, "cannot count Events"),
        }
    });
}

/// The number of objects in the collection of a first page; `None` if the page does not tell.
fn collection_length(page: &Value) -> Option<u64> {
    let items = page["items"].as_array()?.len() as u64;
    let metadata = &page["metadata"];
    if metadata["continue"].as_str().is_none_or(str::is_empty) {
        return Some(items);
    }
    metadata["remainingItemCount"].as_u64()?.checked_add(items)
}

/// Waits for the request's seats. `None` if it takes none.
async fn take_seats(exchange: &mut Exchange, payload: Payload) -> Result<Option<Permit>, Refusal> {
    let overload = exchange.features.overload.as_ref();
    let Some(overload) = overload.filter(|_| Overload::covers(&exchange.info)) else {
        return Ok(None);
    };
    // A list may already have got its seats while it waited for the cache.
    let permit = if let Some(seats) = exchange.seats.take() {
        *seats
    } else {
        let arrived = clock::now();
        let bound_to = bound_endpoint(exchange);
        let caller = Caller {
            payload,
            bound_to: bound_to.as_deref(),
            ..caller_of(exchange.caller.name(), exchange.client, &exchange.admission)
        };
        let entry = overload.enter(&exchange.info, caller, arrived);
        count_events(overload, &entry, exchange);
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
    name: authn::Caller,
    source: IpAddr,
    is_exempt: bool,
}

impl QueuedReads {
    /// `None` if the cluster's overload policy is off.
    pub(super) fn of(exchange: &Exchange) -> Option<Self> {
        Some(QueuedReads {
            overload: exchange.features.overload.clone()?,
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
            let entry = self.overload.enter(&info, caller, clock::now());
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_page_tells_the_length_if_it_is_the_last_or_counts_the_rest() {
        for (metadata, length) in [
            (json!({}), Some(1)),
            (json!({"continue": "a", "remainingItemCount": 9}), Some(10)),
            (json!({"continue": "a"}), None),
        ] {
            let page = json!({"metadata": metadata, "items": [{}]});
            assert_eq!(collection_length(&page), length, "{page}");
        }
    }
}
