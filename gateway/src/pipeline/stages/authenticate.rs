//! Finds out who makes a request, and authorizes impersonation.
//!
//! The gateway acts for a token's user only on a recent review. Without one, the token goes to an
//! apiserver, which decides. Anonymous requests always do, and so does whatever cannot be reviewed,
//! if the apiserver will check it itself.

use std::sync::Arc;

use http::StatusCode;
use http::header::EXPECT;
use http::{Method, Request, Version};
use sluice_core::body::{Body, Overdue};
use sluice_core::identity::UserInfo;
use sluice_core::request::Verb;
use sluice_core::status::{Refusal, Stage};
use sluice_policy::authn::{Caller, Confirmation, Credential, ReviewWait, TokenDigest};
use sluice_proxy::upstream::{Cluster, IdentityMode};

use crate::pipeline::exchange::Exchange;
use crate::pipeline::layer::RequestStage;
use crate::pipeline::span;
use crate::snapshot::Target;

const NODE_LEASES: &str = "kube-node-lease";

/// Stands for the user of a token that is passed on without a review. It has no groups.
const UNVERIFIED: &str = "system:sluice:unverified";

pub(in crate::pipeline) struct Authenticate;

impl RequestStage for Authenticate {
    async fn run(&self, exchange: &mut Exchange) -> Result<(), Refusal> {
        let started = exchange.trace.start_span();
        let verdict = identify(exchange).await;
        exchange.trace.end_span(span::AUTHN, started);
        let mut verdict = verdict?;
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
    let (mut caller, credential) = match authenticate(exchange).await {
        Err(refusal) if is_outage(&refusal) && can_pass_token(exchange) => {
            let unverified = Arc::new(UserInfo {
                name: UNVERIFIED.to_owned(),
                ..UserInfo::default()
            });
            exchange.passed_credential = Some(Credential::UnverifiedToken);
            exchange.trace.set_user(&unverified);
            return Ok(leave_to_apiserver(exchange, unverified));
        }
        result => result?,
    };
    if let Target::Upstream(cluster) = &exchange.route.get().target {
        let is_passed = match credential {
            Credential::None => true,
            Credential::SignedToken | Credential::ReviewedToken(_) => passes_tokens(cluster),
            _ => false,
        };
        exchange.passed_credential = is_passed.then_some(credential);
        if let Credential::ReviewedToken(digest) = credential
            && (!is_passed || may_be_served_locally(exchange))
        {
            // Boxed, so that other requests do not carry this future.
            let confirming = confirm(exchange, Arc::clone(cluster), digest);
            caller = Box::pin(confirming).await?.unwrap_or(caller);
        }
    }
    exchange.trace.set_user(&caller);
    let authenticator = &exchange.route.get().authenticator;
    let (info, headers) = (exchange.info.get(), exchange.request.headers());
    let impersonating = authenticator.impersonate(Arc::clone(&caller), info, headers);
    let (verdict, is_constrained) = match impersonating.await {
        Err(refusal) if is_outage(&refusal) && sends_real_caller(exchange) => {
            return Ok(leave_to_apiserver(exchange, caller));
        }
        result => result?,
    };
    exchange.trace.set_impersonation(&verdict);
    // Only an apiserver knows whether it still allows anonymous callers or constrained impersonation.
    if verdict.impersonator.is_some() && (credential == Credential::None || is_constrained) {
        (exchange.cache, exchange.observing_cache) = (None, None);
    }
    Ok(verdict)
}

async fn authenticate(exchange: &mut Exchange) -> Result<(Arc<UserInfo>, Credential), Refusal> {
    let (source, wall) = (exchange.client.ip(), exchange.trace.wall());
    let (connection, headers) = (&exchange.connection, exchange.request.headers());
    let authenticator = &exchange.route.get().authenticator;
    authenticator
        .identify(source, connection, headers, wall)
        .await
}

fn is_outage(refusal: &Refusal) -> bool {
    refusal.code == StatusCode::SERVICE_UNAVAILABLE
}

fn passes_tokens(cluster: &Cluster) -> bool {
    cluster.passes_tokens() || cluster.identity_mode() == IdentityMode::PassThrough
}

/// Not beside a certificate, which would have taken precedence at the apiserver.
fn can_pass_token(exchange: &Exchange) -> bool {
    exchange.connection.client_chain.is_empty()
        && matches!(&exchange.route.get().target, Target::Upstream(it) if passes_tokens(it))
}

/// Whether the apiserver authorizes the request's impersonation itself.
fn sends_real_caller(exchange: &Exchange) -> bool {
    let Target::Upstream(cluster) = &exchange.route.get().target else {
        return false;
    };
    exchange.passed_credential.is_some() || cluster.identity_mode() == IdentityMode::FrontProxy
}

/// For a request that could not be reviewed. Its `Impersonate-*` headers are forwarded, but within
/// the gateway the caller acts as itself, so that it cannot use another's limits or exemptions.
fn leave_to_apiserver(exchange: &mut Exchange, caller: Arc<UserInfo>) -> Caller {
    (exchange.cache, exchange.observing_cache) = (None, None);
    exchange.is_unverified = true;
    let target = exchange.request.headers().get("impersonate-user");
    let is_impersonating = target.is_some_and(|it| !it.is_empty());
    Caller {
        impersonator: is_impersonating.then(|| Arc::clone(&caller)),
        user: caller,
    }
}

/// Whether the cache may respond to the request without an apiserver.
fn may_be_served_locally(exchange: &Exchange) -> bool {
    let info = exchange.info.get();
    let is_renewal = info.verb() == Verb::Update && info.namespace() == NODE_LEASES;
    (exchange.cache.as_ref()).is_some_and(|it| is_renewal || it.covers(info))
}

/// Gets a recent review, or leaves the request to an apiserver. Returns the user if it may have
/// changed.
async fn confirm(
    exchange: &mut Exchange,
    cluster: Arc<Cluster>,
    digest: TokenDigest,
) -> Result<Option<Arc<UserInfo>>, Refusal> {
    let is_up = || !cluster.usable_endpoints().is_empty();
    // Forwarding a cached read would cost a slow apiserver far more than the review does.
    let wait = match may_be_served_locally(exchange) && is_up() {
        true => ReviewWait::Long,
        false => ReviewWait::Short,
    };
    let (headers, wall) = (exchange.request.headers(), exchange.trace.wall());
    let authenticator = &exchange.route.get().authenticator;
    match authenticator
        .confirm_token(digest, headers, wall, wait)
        .await?
    {
        Confirmation::Recent => Ok(None),
        Confirmation::Renewed => Ok(Some(authenticate(exchange).await?.0)),
        _ => {
            exchange.passed_credential = Some(Credential::ReviewedToken(digest));
            // An apiserver that is not ready may still revoke tokens, and feed the cache.
            exchange.may_only_read_stale = true;
            if is_up() || exchange.request.method() != Method::GET {
                exchange.cache = None;
            }
            Ok(None)
        }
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
