//! Confirms a caller's credential at the moment when the gateway is about to act for it.
//!
//! Most requests with a token are just forwarded, so reviewing each beforehand would double the
//! apiservers' load.

use std::sync::Arc;

use http::StatusCode;
use sluice_core::identity::UserInfo;
use sluice_core::status::{Refusal, Stage};
use sluice_kube::Limits;
use sluice_policy::authn::{
    Caller, Confirmation, Credential, IdentifyOptions, ReviewWait, TokenDigest,
};
use sluice_proxy::upstream::Cluster;

use super::exchange::Exchange;
use crate::snapshot::Target;

/// A credential that has named the caller, but may have been revoked since.
#[derive(Clone, Copy)]
pub(super) enum Unconfirmed {
    /// It is passed on.
    Token { digest: TokenDigest },
    /// The proof of its CA has expired. The request must not be forwarded without a new one.
    Certificate,
}

/// Whether the caller may get a response that no apiserver has seen. Otherwise it must be forwarded.
pub(super) async fn may_serve(exchange: &mut Exchange, is_stale: bool) -> bool {
    let Some(unconfirmed) = exchange.unconfirmed else {
        return true;
    };
    let is_outage =
        is_stale && cluster(exchange).is_some_and(|cluster| cluster.usable_endpoints().is_empty());
    match unconfirmed {
        Unconfirmed::Certificate => is_outage || require_ca_proof(exchange).await.is_ok(),
        // Boxed, here and below, so that other requests do not carry these futures.
        Unconfirmed::Token { digest } => {
            Box::pin(is_token_valid(exchange, digest, is_outage)).await
        }
    }
}

async fn is_token_valid(exchange: &mut Exchange, digest: TokenDigest, is_outage: bool) -> bool {
    // Also in an outage, because an apiserver that is not ready may still revoke tokens.
    match confirm_token(exchange, digest, ReviewWait::Short).await {
        Ok(Confirmation::Recent | Confirmation::Renewed) => {
            // The response was authorized for the groups of an earlier review.
            let current = authenticate(exchange, passing(ReviewWait::Short)).await;
            current.is_ok_and(|(user, _)| user == *real_user(exchange))
        }
        Err(_) => false,
        _ => {
            let (authenticator, wall) =
                (&exchange.route.get().authenticator, exchange.trace.wall());
            is_outage && authenticator.is_valid_in_outage(digest, wall).await
        }
    }
}

/// Waits for the proof that an [`Unconfirmed::Certificate`] lacks.
pub(super) async fn require_ca_proof(exchange: &mut Exchange) -> Result<(), Refusal> {
    if !matches!(exchange.unconfirmed, Some(Unconfirmed::Certificate)) {
        return Ok(());
    }
    match Box::pin(authenticate(exchange, IdentifyOptions::default())).await? {
        (_, Credential::Certificate) => Ok(()),
        // The request also has a token, which its retry will use.
        _ => Err(Refusal::unavailable(
            Stage::Authn,
            "the CA of the client certificate has just been retired",
        )),
    }
}

/// Waits for recent reviews of the token and the impersonation, updates the exchange's caller, and
/// returns the effective user. `None` if a review has failed or timed out, now or in an earlier call.
///
/// # Errors
/// The cluster rejects the token or the impersonation.
pub(super) async fn confirm_caller(
    exchange: &mut Exchange,
) -> Result<Option<Arc<UserInfo>>, Refusal> {
    // In `passThrough` mode, the authenticate stage does not review impersonation.
    let is_passed_as = is_impersonating(exchange) && exchange.caller.get().impersonator.is_none();
    if exchange.is_unverified || exchange.unconfirmed.is_some() || is_passed_as {
        if std::mem::replace(&mut exchange.has_awaited_reviews, true) {
            return Ok(None);
        }
        let is_failure = |refusal: &Refusal| {
            matches!(
                refusal.code,
                StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
            )
        };
        let reviewing = Box::pin(review_caller(exchange));
        let caller = match tokio::time::timeout(Limits::SMALL.timeout, reviewing).await {
            Ok(Ok(Some(caller))) => caller,
            Ok(Err(refusal)) if !is_failure(&refusal) => return Err(refusal),
            _ => return Ok(None),
        };
        exchange.trace.set_impersonation(&caller);
        exchange.caller.set(caller);
        (exchange.is_unverified, exchange.unconfirmed) = (false, None);
    }
    Ok(Some(Arc::clone(&exchange.caller.get().user)))
}

async fn review_caller(exchange: &mut Exchange) -> Result<Option<Caller>, Refusal> {
    require_ca_proof(exchange).await?;
    if let Some(Unconfirmed::Token { digest }) = exchange.unconfirmed
        && confirm_token(exchange, digest, ReviewWait::Long).await? == Confirmation::Unavailable
    {
        return Ok(None);
    }
    let user = match exchange.passed_credential {
        Some(_) => authenticate(exchange, passing(ReviewWait::Long)).await?.0,
        None => Arc::clone(real_user(exchange)),
    };
    record_unreviewed(exchange, &user);
    let (caller, _) = impersonate(exchange, user).await?;
    let (info, headers) = (exchange.info.get(), exchange.request.headers());
    let authenticator = &exchange.route.get().authenticator;
    authenticator
        .effective_user(caller, info, headers)
        .await
        .map(Some)
}

/// Names the caller in the audit event, with the target of an impersonation that only the apiserver
/// authorizes.
pub(super) fn record_unreviewed(exchange: &mut Exchange, real: &Arc<UserInfo>) {
    match Caller::requested(real, exchange.request.headers()) {
        Some(requested) => exchange.trace.set_unreviewed_impersonation(&requested),
        None => exchange.trace.set_user(real),
    }
}

fn passing(wait: ReviewWait) -> IdentifyOptions {
    let mut options = IdentifyOptions::default();
    options.passed_token = Some(wait);
    options
}

pub(super) fn is_impersonating(exchange: &Exchange) -> bool {
    let target = exchange.request.headers().get("impersonate-user");
    target.is_some_and(|name| !name.is_empty())
}

fn real_user(exchange: &Exchange) -> &Arc<UserInfo> {
    let caller = exchange.caller.get();
    caller.impersonator.as_ref().unwrap_or(&caller.user)
}

/// `None` for the embedded API server.
pub(super) fn cluster(exchange: &Exchange) -> Option<&Cluster> {
    match &exchange.route.get().target {
        Target::Upstream(cluster) => Some(cluster),
        Target::Api(_) => None,
    }
}

pub(super) async fn authenticate(
    exchange: &mut Exchange,
    options: IdentifyOptions,
) -> Result<(Arc<UserInfo>, Credential), Refusal> {
    let (source, wall) = (exchange.client.ip(), exchange.trace.wall());
    let (connection, headers) = (&exchange.connection, exchange.request.headers());
    let authenticator = &exchange.route.get().authenticator;
    authenticator
        .identify_with(source, connection, headers, wall, options)
        .await
}

pub(super) async fn confirm_token(
    exchange: &mut Exchange,
    digest: TokenDigest,
    wait: ReviewWait,
) -> Result<Confirmation, Refusal> {
    let (headers, wall) = (exchange.request.headers(), exchange.trace.wall());
    let authenticator = &exchange.route.get().authenticator;
    authenticator
        .confirm_token(digest, headers, wall, wait)
        .await
}

pub(super) async fn impersonate(
    exchange: &mut Exchange,
    user: Arc<UserInfo>,
) -> Result<(Caller, bool), Refusal> {
    let (info, headers) = (exchange.info.get(), exchange.request.headers());
    let authenticator = &exchange.route.get().authenticator;
    authenticator.impersonate(user, info, headers).await
}
