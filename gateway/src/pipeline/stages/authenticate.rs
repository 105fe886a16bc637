//! Finds out who makes a request, and authorizes impersonation.
//!
//! A caller waits for the reviews that name it. If they fail or take over [`REVIEW_TIMEOUT`], what
//! the apiserver checks itself goes on unverified, unless that could evade a ban or a breaker. Before
//! the gateway acts for a caller, later layers [confirm](crate::pipeline::confirm) it.

use std::sync::Arc;

use http::header::EXPECT;
use http::{Request, StatusCode, Version};
use sluice_core::body::{Body, Overdue};
use sluice_core::identity::UserInfo;
use sluice_core::status::{Refusal, Stage};
use sluice_observe::telemetry::Traces;
use sluice_policy::authn::{
    Caller, Confirmation, Credential, IdentifyOptions, REVIEW_TIMEOUT, ReviewWait,
};
use sluice_proxy::upstream::IdentityMode;

use super::limit::could_refuse_some_caller;
use crate::pipeline::confirm::{
    Unconfirmed, authenticate, cluster, confirm_token, impersonate, is_impersonating,
    record_unreviewed,
};
use crate::pipeline::exchange::Exchange;
use crate::pipeline::layer::RequestStage;
use crate::snapshot::Target;

pub(in crate::pipeline) struct Authenticate(pub(in crate::pipeline) Option<Traces>);

impl RequestStage for Authenticate {
    async fn run(&self, exchange: &mut Exchange) -> Result<(), Refusal> {
        let verdict = identify(exchange).await;
        if let Some(traces) = &self.0 {
            exchange.trace.record_authn(traces, &mut exchange.request);
        }
        let mut verdict = verdict.inspect_err(|refusal| {
            if let Some(cluster) = cluster(exchange).filter(|_| refusal.code.is_server_error()) {
                cluster.recent_errors().count_unauthenticated(refusal);
            }
        })?;
        // Only now, so that the audit log names the slow client.
        reject_overdue_body(&exchange.request)?;
        // The embedded API server authorizes impersonation by its own RBAC.
        let headers = exchange.request.headers();
        if let Target::Api(api) = &exchange.route.get().target
            && let Some(user) = api.acting(&verdict.user, headers).await?
        {
            verdict.impersonator = Some(std::mem::replace(&mut verdict.user, user));
            exchange.trace.set_impersonation(&verdict);
        }
        exchange.caller.set(verdict);
        Ok(())
    }
}

/// Records the caller before impersonation is authorized, so that the audit log says who tried.
async fn identify(exchange: &mut Exchange) -> Result<Caller, Refusal> {
    let (user, credential) = real_caller(exchange).await?;
    exchange.trace.set_user(&user);
    if credential == Credential::UnverifiedToken {
        count_unverified(exchange);
        if could_refuse_some_caller(exchange) {
            let message = "the bearer token could not be verified, and a rule or a breaker may apply to its user";
            return Err(Refusal::unavailable(Stage::Authn, message));
        }
        return Ok(leave_to_apiserver(exchange, user));
    }
    exchange.unconfirmed = unconfirmed(exchange, credential);
    let (caller, is_constrained) = match is_impersonating(exchange) && sends_real_caller(exchange) {
        // Boxed, here and below, so that other requests do not carry these futures.
        true => match Box::pin(try_impersonate(exchange, &user)).await? {
            Some(allowed) => {
                // In `passThrough` mode, the result lacks the target.
                record_unreviewed(exchange, &user);
                allowed
            }
            None => return Ok(leave_to_apiserver(exchange, user)),
        },
        false => impersonate(exchange, user).await?,
    };
    exchange.trace.set_impersonation(&caller);
    // Only an apiserver knows whether it still allows anonymous callers or constrained impersonation.
    if caller.impersonator.is_some() && (credential == Credential::None || is_constrained) {
        (exchange.cache, exchange.observing_cache) = (None, None);
    }
    Ok(caller)
}

/// Authenticates the request, and decides whether the apiserver gets its credential.
async fn real_caller(exchange: &mut Exchange) -> Result<(Arc<UserInfo>, Credential), Refusal> {
    let passes_tokens = cluster(exchange).is_some_and(|cluster| {
        cluster.passes_tokens() || cluster.identity_mode() == IdentityMode::PassThrough
    });
    let mut options = IdentifyOptions::default();
    options.passed_token = passes_tokens.then_some(ReviewWait::First);
    options.names_by_signature = true;
    options.allows_expired_proof = true;
    // Each error doubles an informer's pause, which would outlast the start of the apiservers.
    options.outwaits_start = exchange.info.get().is_watch();
    let (mut user, mut credential) = authenticate(exchange, options).await?;
    if credential == Credential::UnprovenCertificate && !may_be_stale_read(exchange) {
        options.allows_expired_proof = false;
        (user, credential) = authenticate(exchange, options).await?;
    }
    let is_passed = match credential {
        _ if cluster(exchange).is_none() => false,
        Credential::None | Credential::UnverifiedToken => true,
        // The gateway acts for a token's user only on a recent review.
        Credential::ReviewedToken(digest) if !passes_tokens => {
            let confirmation = Box::pin(confirm_token(exchange, digest, ReviewWait::Short)).await?;
            if confirmation == Confirmation::Renewed {
                user = authenticate(exchange, options).await?.0;
            }
            confirmation == Confirmation::Unavailable
        }
        Credential::SignedToken | Credential::ReviewedToken(_) => passes_tokens,
        _ => false,
    };
    exchange.passed_credential = is_passed.then_some(credential);
    Ok((user, credential))
}

/// What later layers must confirm before they act for the caller.
fn unconfirmed(exchange: &Exchange, credential: Credential) -> Option<Unconfirmed> {
    match credential {
        Credential::UnprovenCertificate => Some(Unconfirmed::Certificate),
        Credential::ReviewedToken(digest) if exchange.passed_credential.is_some() => {
            Some(Unconfirmed::Token { digest })
        }
        _ => None,
    }
}

fn may_be_stale_read(exchange: &Exchange) -> bool {
    let cache = exchange.cache.as_ref();
    cache.is_some_and(|cache| cache.covers(exchange.info.get()) && cache.can_serve_stale())
}

/// Whether the apiserver authorizes the request's impersonation itself.
fn sends_real_caller(exchange: &Exchange) -> bool {
    exchange.passed_credential.is_some()
        || cluster(exchange)
            .is_some_and(|cluster| cluster.identity_mode() == IdentityMode::FrontProxy)
}

/// Reviews an impersonation that the apiserver checks too. `None` leaves it to the apiserver.
async fn try_impersonate(
    exchange: &mut Exchange,
    user: &Arc<UserInfo>,
) -> Result<Option<(Caller, bool)>, Refusal> {
    if could_refuse_some_caller(exchange) {
        return impersonate(exchange, Arc::clone(user)).await.map(Some);
    }
    let deadline = exchange.trace.received() + REVIEW_TIMEOUT;
    let has_token = !matches!(exchange.passed_credential, None | Some(Credential::None));
    let reviewing = impersonate(exchange, Arc::clone(user));
    match tokio::time::timeout_at(deadline.into(), reviewing).await {
        Ok(Ok(allowed)) => return Ok(Some(allowed)),
        Ok(Err(refusal)) => match refusal.code {
            // A cached denial may be outdated.
            StatusCode::FORBIDDEN if has_token => return Ok(None),
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {}
            _ => return Err(refusal),
        },
        Err(_elapsed) => {}
    }
    count_unverified(exchange);
    Ok(None)
}

fn count_unverified(exchange: &Exchange) {
    if let Some(cluster) = cluster(exchange) {
        cluster.recent_errors().count_unverified();
    }
}

/// For a request that could not be reviewed. Its `Impersonate-*` headers are forwarded, but within
/// the gateway the caller acts as itself, so that it cannot use another's limits or exemptions.
fn leave_to_apiserver(exchange: &mut Exchange, caller: Arc<UserInfo>) -> Caller {
    exchange.observing_cache = None;
    exchange.is_unverified = true;
    record_unreviewed(exchange, &caller);
    Caller {
        impersonator: is_impersonating(exchange).then(|| Arc::clone(&caller)),
        user: caller,
    }
}

fn reject_overdue_body(request: &Request<Body>) -> Result<(), Refusal> {
    if request.extensions().get::<Overdue>().is_none() {
        return Ok(());
    }
    if request.version() == Version::HTTP_2 && request.headers().contains_key(EXPECT) {
        let message = "the gateway cannot send 100 Continue over HTTP/2; send the request without \
                       the Expect header, or use HTTP/1.1";
        let code = StatusCode::EXPECTATION_FAILED;
        return Err(Refusal::new(Stage::Request, code, "BadRequest", message));
    }
    let message = "the request body did not arrive in time; the request was not executed";
    Err(Refusal::new(
        Stage::Request,
        StatusCode::REQUEST_TIMEOUT,
        "Timeout",
        message,
    ))
}
