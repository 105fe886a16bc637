//! The recycle bin as a layer. It is below the guards, so what they deny is never saved.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either};
use http::{Request, Response};
use parking_lot::Mutex;
use sluice_core::body::Body;
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_guard::ReadQueue as _;
use sluice_guard::inline::Checked;
use sluice_kube::{Error, ResponseFuture, SendOptions, Transport};
use sluice_proxy::upstream::Cluster;
use sluice_recycle_bin::Bin;
use sluice_recycle_bin::inline::{self, Call};

use super::backend::Backend;
use super::caller::confirm::{self, Confirmed, MissingProof};
use super::exchange::Exchange;
use super::overload::QueuedReads;
use super::span;

/// The part of the bin's five seconds for reviews that may go to the caller's name.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(3);

/// Saves what a request deletes, and passes everything else on.
#[derive(Clone, Copy)]
pub(super) struct Saving<B>(pub(super) B);

impl<B: Backend> Backend for Saving<B> {
    fn call(
        self,
        exchange: &mut Exchange,
    ) -> impl Future<Output = Result<Response<Body>, Refusal>> + Send {
        match applicable(exchange).cloned() {
            None => Either::Left(self.0.call(exchange)),
            Some(bin) => Either::Right(save(bin, exchange, self.0)),
        }
    }
}

/// The bin, if it may have something to save for this request.
pub(super) fn applicable(exchange: &Exchange) -> Option<&Arc<Bin>> {
    exchange.features.bin.as_ref().filter(|bin| {
        !exchange.is_probe
            && match exchange.caller.effective_name() {
                Some(user) => inline::applies(bin, &exchange.info, user),
                None => inline::applies_to_some_caller(bin, &exchange.info),
            }
    })
}

/// The effective user, unless its reviews fail or are slow.
async fn identify(exchange: &mut Exchange) -> Result<Option<Confirmed>, Refusal> {
    // A token can be authorized without its name, so the wait of a guard for that name counts too.
    let start = if exchange.caller.passes_credential() {
        exchange.trace.received()
    } else {
        clock::now()
    };
    let deadline = (start + IDENTIFY_TIMEOUT).into();
    let confirmed = tokio::time::timeout_at(deadline, confirm::by_reviews(exchange)).await;
    confirmed.unwrap_or(Ok(None))
}

/// Boxed, so that other requests do not carry this future.
fn save<B: Backend>(
    bin: Arc<Bin>,
    exchange: &mut Exchange,
    inner: B,
) -> BoxFuture<'_, Result<Response<Body>, Refusal>> {
    Box::pin(async move {
        exchange.trace.switch_span(Some(span::BIN));
        let started = clock::now();
        if exchange.caller.effective_name().is_none()
            && let Some(confirmed) = identify(exchange).await?
            && !inline::applies(&bin, &exchange.info, &confirmed.into_user())
        {
            exchange.trace.switch_span(None);
            return inner.call(exchange).await;
        }
        let info = exchange.info.clone();
        let reads = Reads::of(exchange);
        let user = Arc::clone(&exchange.caller.name().user);
        let mut call = Call::new(&bin, &info, &user).sent_by(
            exchange.trace.user_agent().unwrap_or_default(),
            exchange.client.ip().to_canonical(),
            exchange.trace.id().to_string(),
        );
        call = call.identified_in(clock::since(started));
        call = call.arrived(exchange.trace.received(), exchange.trace.wall());
        if let Some(impersonator) = &exchange.caller.name().impersonator {
            call = call.impersonated_by(&impersonator.name);
        }
        let proof = confirm::briefly(exchange).await?;
        let checked = exchange.request.extensions_mut().remove::<Checked>();
        let headers = exchange.request.headers();
        call = match proof {
            Ok(_confirmed) => match checked {
                Some(checked) => call.authorized(checked.read),
                None => call,
            },
            Err(MissingProof::Name) => {
                call.unverified(exchange.caller.passes_credential().then_some(headers))
            }
            Err(MissingProof::Token) => call.reviewed_with(headers),
            // Only a read can have an expired proof, and `Dispatch` would wait for a new one.
            Err(MissingProof::Ca) => call,
        };
        if let Some(reads) = &reads {
            call = call.queued(reads, reads.queue.max_wait());
        }
        let pending = call.before(&mut exchange.request).await;
        // The caller retries after a 429, which is better than a deletion that is not saved.
        if let Some(refusal) = reads.as_ref().and_then(|it| it.shed.lock().take()) {
            if let Ok(pending) = pending {
                pending.cancel().await;
            }
            return Err(refusal);
        }
        let mut pending = pending?;
        call.release_volumes(&mut pending).await;
        exchange.trace.switch_span(None);
        let mut result = inner.call(exchange).await;
        exchange.trace.switch_span(Some(span::BIN));
        call.after(pending, &mut result).await;
        result
    })
}

/// Sends the bin's reads through the overload policy, as the caller's.
struct Reads {
    cluster: Arc<Cluster>,
    queue: QueuedReads,
    /// Set once the queue has shed a read. No further one is sent.
    shed: Mutex<Option<Refusal>>,
}

impl Reads {
    fn of(exchange: &mut Exchange) -> Option<Self> {
        Some(Reads {
            queue: QueuedReads::of(exchange)?,
            cluster: Arc::clone(exchange.route.cluster()?),
            shed: Mutex::default(),
        })
    }
}

impl Transport for Reads {
    fn request(&self, request: Request<Bytes>, options: SendOptions) -> ResponseFuture<'_> {
        Box::pin(async move {
            let shed = || Error::Unreachable("the overload policy has shed a read".to_owned());
            if self.shed.lock().is_some() {
                return Err(shed());
            }
            let uri = request.uri().clone();
            let headers = request.headers().clone();
            let read = async move { Transport::request(&*self.cluster, request, options).await };
            let result = self.queue.run(uri, headers, Box::pin(read)).await;
            result.map_err(|refusal| {
                *self.shed.lock() = Some(refusal);
                shed()
            })?
        })
    }
}
