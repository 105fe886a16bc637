//! The recycle bin as a layer. It is below the guards, so what they deny is never saved.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either};
use http::{Request, Response, StatusCode};
use parking_lot::Mutex;
use sluice_bin::Bin;
use sluice_bin::inline::{self, Call};
use sluice_core::body::Body;
use sluice_core::identity::UserInfo;
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_guard::ReadQueue as _;
use sluice_kube::{Error, ResponseFuture, SendOptions, Transport};
use sluice_policy::authn::{Confirmation, ReviewWait};
use sluice_proxy::upstream::Cluster;

use super::backend::Backend;
use super::confirm::{Unconfirmed, confirm_caller, confirm_token, is_impersonating};
use super::exchange::Exchange;
use super::overload::QueuedReads;
use super::span;
use crate::snapshot::Target;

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
        let applies = |bin: &&Arc<Bin>| {
            let (info, user) = (exchange.info.get(), &exchange.caller.get().user);
            !exchange.is_probe
                && match is_user_unknown(exchange) {
                    true => inline::applies_to_some_caller(bin, info),
                    false => inline::applies(bin, info, user),
                }
        };
        match exchange.bin.as_ref().filter(applies).cloned() {
            None => Either::Left(self.0.call(exchange)),
            Some(bin) => Either::Right(save(bin, exchange, self.0)),
        }
    }
}

/// In `passThrough` mode, an impersonation is not reviewed until a layer needs that.
fn is_user_unknown(exchange: &Exchange) -> bool {
    exchange.is_unverified
        || (exchange.caller.get().impersonator.is_none() && is_impersonating(exchange))
}

/// The effective user, unless its reviews fail or are slow.
async fn identify(exchange: &mut Exchange) -> Result<Option<Arc<UserInfo>>, Refusal> {
    // A token can be authorized without its name, so the wait of a guard for that name counts too.
    let start = match exchange.passed_credential {
        Some(_) => exchange.trace.received(),
        None => clock::now(),
    };
    let deadline = (start + IDENTIFY_TIMEOUT).into();
    let confirmed = tokio::time::timeout_at(deadline, confirm_caller(exchange)).await;
    confirmed.unwrap_or(Ok(None))
}

/// Whether the caller's token may have been revoked since it got its name.
async fn is_token_in_doubt(exchange: &mut Exchange) -> Result<bool, Refusal> {
    let Some(Unconfirmed::Token { digest }) = exchange.unconfirmed else {
        return Ok(false);
    };
    match confirm_token(exchange, digest, ReviewWait::Short).await {
        Ok(Confirmation::Recent | Confirmation::Renewed) => Ok(false),
        Err(refusal) if refusal.code == StatusCode::UNAUTHORIZED => Err(refusal),
        _ => Ok(true),
    }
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
        if is_user_unknown(exchange)
            && let Some(user) = identify(exchange).await?
            && !inline::applies(&bin, exchange.info.get(), &user)
        {
            exchange.trace.switch_span(None);
            return inner.call(exchange).await;
        }
        let (info, reads) = (exchange.info.get().clone(), Reads::of(exchange));
        let user = Arc::clone(&exchange.caller.get().user);
        let mut call = Call::new(&bin, &info, &user).sent_by(
            exchange.trace.user_agent().unwrap_or_default(),
            exchange.client.ip().to_canonical(),
            exchange.trace.id().to_string(),
        );
        call = call.identified_in(clock::since(started));
        call = call.arrived(exchange.trace.received(), exchange.trace.wall());
        if let Some(impersonator) = &exchange.caller.get().impersonator {
            call = call.impersonated_by(&impersonator.name);
        }
        if is_user_unknown(exchange) {
            call = call.unverified(
                exchange
                    .passed_credential
                    .map(|_| exchange.request.headers()),
            );
        } else if is_token_in_doubt(exchange).await? {
            call = call.reviewed_with(exchange.request.headers());
        }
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
        let pending = pending?;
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
    fn of(exchange: &Exchange) -> Option<Self> {
        let Target::Upstream(cluster) = &exchange.route.get().target else {
            return None;
        };
        Some(Reads {
            queue: QueuedReads::of(exchange)?,
            cluster: Arc::clone(cluster),
            shed: Mutex::default(),
        })
    }
}

impl Transport for Reads {
    fn request(&self, request: Request<Bytes>, options: SendOptions) -> ResponseFuture<'_> {
        Box::pin(async move {
            let shed = || Error::Unreachable("the apiservers are overloaded".to_owned());
            if self.shed.lock().is_some() {
                return Err(shed());
            }
            let uri = request.uri().clone();
            let read = async move { Transport::request(&*self.cluster, request, options).await };
            let result = self.queue.run(uri, Box::pin(read)).await;
            result.map_err(|refusal| {
                *self.shed.lock() = Some(refusal);
                shed()
            })?
        })
    }
}
