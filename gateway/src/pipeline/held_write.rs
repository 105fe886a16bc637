//! What happens to a write whose client is held back to protect etcd's space or an apiserver's memory.

use http::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderValue, Request, Response, StatusCode};
use sluice_core::body::Body;
use sluice_core::buffer::buffer_body;
use sluice_core::request::{RequestInfo, Verb};
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_policy::overload::{EtcdWrite, FinalizerCheck, MemoryCharge};
use sluice_proxy::forward::{Options, forward};

use super::exchange::{AUDIT_ID, Exchange};

/// The wait reasons of the two holds. Those of the queue are the policy's `WaitReason`.
const ETCD_SPACE: &str = "etcd-space";
pub(super) const APISERVER_MEMORY: &str = "apiserver-memory";

const METADATA: &str =
    "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";

/// The largest object that an apiserver accepts.
const OBJECT_BYTES_MAX: usize = 3 << 20;

/// Rejects the write, unless it may remove a finalizer or the policy only observes.
pub(super) async fn check(write: &EtcdWrite, exchange: &mut Exchange) -> Result<(), Refusal> {
    if write.is_observed() {
        exchange
            .trace
            .set_would_hold_back(&write.reject(clock::now()));
    } else if !may_remove_finalizer(exchange).await? {
        exchange.trace.last_wait().set(ETCD_SPACE);
        return Err(write.reject(clock::now()));
    }
    Ok(())
}

/// Whether a write need not wait for memory: it may remove a finalizer, or the policy only observes.
pub(super) async fn is_spared(
    charge: &MemoryCharge,
    exchange: &mut Exchange,
) -> Result<bool, Refusal> {
    if charge.is_observed() {
        exchange.trace.set_would_delay(&charge.refusal());
        return Ok(true);
    }
    may_remove_finalizer(exchange).await
}

async fn may_remove_finalizer(exchange: &mut Exchange) -> Result<bool, Refusal> {
    if exchange.info.verb() == Verb::Create {
        return Ok(false);
    }
    let body = buffer_body(&mut exchange.request).await?;
    let Some(check) = FinalizerCheck::of(&exchange.info, exchange.request.headers(), &body) else {
        return Ok(false);
    };
    Ok(match read_metadata(exchange).await {
        Some(response) if response.status() == StatusCode::NOT_FOUND => false,
        Some(response) if response.status() == StatusCode::OK => {
            let live = response.into_body().collect_up_to(OBJECT_BYTES_MAX).await;
            live.ok().is_none_or(|live| check.may_remove_from(&live))
        }
        // Without the live object, the removal of a finalizer cannot be ruled out.
        _ => true,
    })
}

/// Gets the object as the caller, so that the gateway needs no rights to it and reveals nothing.
/// The read runs on the write's seat.
async fn read_metadata(exchange: &mut Exchange) -> Option<Response<Body>> {
    let cluster = exchange.route.cluster()?;
    let mut request = Request::get(exchange.request.uri().path())
        .body(Body::Empty)
        .ok()?;
    let headers = request.headers_mut();
    headers.clone_from(exchange.request.headers());
    for name in [ACCEPT_ENCODING, AUDIT_ID, CONTENT_LENGTH, CONTENT_TYPE] {
        headers.remove(name);
    }
    headers.insert(ACCEPT, HeaderValue::from_static(METADATA));
    let info = RequestInfo::parse(request.method(), request.uri(), request.headers()).ok()?;
    let context = exchange.context();
    let options = Options {
        subset: exchange.admission.subset(),
        ..Options::new(exchange.identity())
    };
    forward(cluster, &context, &info, options, request, &mut None)
        .await
        .ok()
}
