//! The inline guards: a layer around the backend of upstream clusters.
//!
//! ```text
//!   not a guarded write, or the cache shows an unprotected object ... the inner service
//!   else: read the object live -> dry run as the caller -> decide -> send, pinned to what was read
//! ```
//! The dry run comes before any denial and any charge, so a caller without the right to the request
//! gets the apiserver's own response and learns nothing. A conflict caused by the pin starts over.

mod body;
mod call;
mod delete;
mod options;
mod query;
mod update;

use std::convert::Infallible;
use std::sync::Arc;

use futures_util::future::Either;
use http::Response;
use sluice_core::body::Body;
use sluice_core::identity::UserInfo;
use sluice_core::request::{RequestInfo, Verb};
use sluice_core::status::Refusal;
use sluice_policy::guard::{Action, Operation, Resource};
use tower::{ServiceExt as _, service_fn};

use super::exchange::Exchange;
use super::layer::ExchangeService;
use crate::guard::{Cached, ClusterGuards};
use call::Call;

/// How often a request is decided anew because its object changed meanwhile. After that the caller
/// gets the conflict.
const ATTEMPTS_MAX: usize = 8;

/// Checks guarded writes, and passes everything else to `upstream`.
pub(super) fn guarded<S: ExchangeService>(upstream: S) -> impl ExchangeService {
    service_fn(
        move |mut exchange: Box<Exchange>| match needs_check(&exchange) {
            None => Either::Left(upstream.clone().oneshot(exchange)),
            // Boxed, so that other requests do not carry this future.
            Some(guards) => Either::Right(Box::pin(async move {
                Ok::<_, Infallible>(match check_and_send(&mut exchange, &guards).await {
                    Ok(response) => exchange.respond(response),
                    Err(refusal) => exchange.reject(refusal),
                })
            })),
        },
    )
}

/// The guards, unless the request line and the cache show that they have nothing to say.
fn needs_check(exchange: &Exchange) -> Option<Arc<ClusterGuards>> {
    let guards = exchange.guards.as_ref()?;
    let op = operation(exchange.info.get(), &exchange.caller.get().user)?;
    if !guards.table.watches(&op) {
        return None;
    }
    // An object that the cache does not have yet may have been created with a label just now.
    if op.action == Action::Update
        && let Some(view) = guards.view(op.resource)
        && let Some(object) = view.get(op.namespace, op.name)
        && !guards.table.concerns(&op, &Cached(object))
    {
        return None;
    }
    Some(Arc::clone(guards))
}

pub(crate) fn operation<'a>(info: &'a RequestInfo, user: &'a UserInfo) -> Option<Operation<'a>> {
    let action = match (info.verb(), info.subresource()) {
        (Verb::Delete | Verb::DeleteCollection, "") | (Verb::Create, "eviction") => Action::Delete,
        (
            Verb::Update | Verb::Patch,
            "" | "scale" | "status" | "finalize" | "resize" | "ephemeralcontainers",
        ) if !info.name().is_empty() => Action::Update,
        _ => return None,
    };
    let resource = Resource {
        group: info.group(),
        version: info.version(),
        plural: info.resource(),
    };
    let is_namespace = resource.is("", "namespaces");
    info.is_resource().then(|| Operation {
        action,
        resource,
        subresource: info.subresource(),
        namespace: if is_namespace { "" } else { info.namespace() },
        name: info.name(),
        user,
        is_dry_run: false,
    })
}

async fn check_and_send(
    exchange: &mut Exchange,
    guards: &ClusterGuards,
) -> Result<Response<Body>, Refusal> {
    let (info, user) = (
        exchange.info.get().clone(),
        Arc::clone(&exchange.caller.get().user),
    );
    let op = operation(&info, &user).expect("only operations need a check");
    let mut call = Call::new(exchange, guards, &info).await?;
    match op.action {
        Action::Delete => delete::run(&mut call, op).await,
        Action::Update => update::run(&mut call, op).await,
    }
}
