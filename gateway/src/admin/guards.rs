//! Guards: list them with their latches and overrides, grant an override, reset a limit.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Router};
use serde::{Deserialize, Serialize};
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_policy::guard::{Action, GuardStatus, Override};

use super::AdminHandles;
use super::access::Caller;
use super::answer::{bad_request, done, duration, json, read, refusal, refuse};
use super::handles::{AdminChange, AuditSink};
use crate::guard::ClusterGuards;
use crate::snapshot::RoutingSnapshot;

/// An override is for a change that someone is about to make.
const TTL_MAX: Duration = Duration::from_secs(24 * 3600);

#[derive(Clone)]
struct Handles {
    snapshot: Arc<ArcSwap<RoutingSnapshot>>,
    audit: Arc<dyn AuditSink>,
}

/// The response of `GET /admin/v1/guards`.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct GuardList {
    pub(crate) items: Vec<GuardStatus>,
    pub(crate) overrides: Vec<OverrideRow>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct OverrideRow {
    pub(crate) cluster: String,
    #[serde(flatten)]
    pub(crate) grant: Override,
    pub(crate) used: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct OverrideBody {
    cluster: String,
    action: Action,
    resource: String,
    #[serde(default)]
    namespace: String,
    name: String,
    user: Option<String>,
    reason: String,
    ttl: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct ResetBody {
    cluster: String,
    name: String,
    #[serde(default)]
    reason: String,
}

pub(crate) fn routes(
    snapshot: Arc<ArcSwap<RoutingSnapshot>>,
    audit: Arc<dyn AuditSink>,
) -> Router<AdminHandles> {
    Router::new()
        .route("/admin/v1/guards", get(list))
        .route("/admin/v1/guards/override", post(grant))
        .route("/admin/v1/guards/reset", post(reset))
        .with_state(Handles { snapshot, audit })
}

async fn list(State(handles): State<Handles>) -> Response {
    let mut list = GuardList::default();
    for (cluster, guards) in handles.snapshot.load().all_guards() {
        list.items.extend(guards.table.status());
        for (grant, used) in guards.table.ledger().overrides(clock::wall()) {
            let cluster = cluster.to_owned();
            list.overrides.push(OverrideRow {
                cluster,
                grant,
                used,
            });
        }
    }
    json(&list)
}

async fn grant(
    State(handles): State<Handles>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let granted = async {
        let body: OverrideBody = read(body).await?;
        let ttl = body.ttl.as_deref().unwrap_or("10m");
        let grant = validate(&body, duration("ttl", ttl)?, &caller)?;
        let object = [&*grant.resource, &grant.namespace, &grant.name].into_iter();
        let object = object
            .filter(|it| !it.is_empty())
            .collect::<Vec<_>>()
            .join("/");
        let by = grant.user.as_deref().unwrap_or("any authorized user");
        let how = format!("one {} by {by} within {ttl}", body.action.as_str());
        let outcome = handles.change(&body.cluster, |guards| {
            let granted = guards.table.ledger().grant(grant, clock::wall());
            granted.map_err(|why| refuse(StatusCode::CONFLICT, "Conflict", why))?;
            Ok(format!("override granted for {object}: {how}"))
        });
        let outcome = outcome.await;
        let target = format!("{}/{object} {how}", body.cluster);
        handles.record(&caller, "guards/override", target, body.reason, &outcome);
        outcome
    };
    respond(granted.await, &headers)
}

fn validate(body: &OverrideBody, ttl: Duration, caller: &Caller) -> Result<Override, Refusal> {
    let is_resource = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-.".contains(c);
    let problem = if body.reason.trim().is_empty() {
        "reason: must not be empty; it goes to the audit log"
    } else if ttl.is_zero() || ttl > TTL_MAX {
        "ttl: must be above zero and at most 24h"
    } else if body.resource.is_empty() || !body.resource.chars().all(is_resource) {
        "resource: write the plural name and the group, such as deployments.apps"
    } else if body.name.is_empty() || body.name.contains('/') {
        "name: write the object's name, and give its namespace separately"
    } else if body.name == "*" && body.action != Action::Delete {
        "name: * stands for one collection delete, and cannot be used for updates"
    } else {
        return Ok(Override {
            action: body.action,
            resource: body.resource.clone(),
            namespace: body.namespace.clone(),
            name: body.name.clone(),
            user: body.user.clone(),
            granted_by: caller.user.name.clone(),
            reason: body.reason.clone(),
            expires_ms: u64::try_from((clock::wall() + ttl).as_millis()).unwrap_or(0),
        });
    };
    Err(bad_request(problem))
}

async fn reset(
    State(handles): State<Handles>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let reset = async {
        let body: ResetBody = read(body).await?;
        let outcome = handles.change(&body.cluster, |guards| {
            let limits = guards
                .table
                .status()
                .into_iter()
                .filter(|it| it.kind == "deletionLimit");
            let limits: Vec<String> = limits.map(|it| it.name).collect();
            if !limits.contains(&body.name) {
                return Err(not_found("deletionLimit", &body.name, &limits));
            }
            Ok(match guards.table.ledger().reset(&body.name) {
                Some(_) => format!("guard {} is reset", body.name),
                None => format!("guard {} was not latched; its count is reset", body.name),
            })
        });
        let outcome = outcome.await;
        let target = format!("{}/{}", body.cluster, body.name);
        handles.record(&caller, "guards/reset", target, body.reason, &outcome);
        outcome
    };
    respond(reset.await, &headers)
}

impl Handles {
    /// Applies a change to a cluster's ledger, and saves it.
    async fn change(
        &self,
        cluster: &str,
        apply: impl FnOnce(&ClusterGuards) -> Result<String, Refusal>,
    ) -> Result<String, Refusal> {
        let snapshot = self.snapshot.load_full();
        let Some(guards) = snapshot.guards(cluster) else {
            let known: Vec<String> = snapshot.all_guards().map(|(it, _)| it.to_owned()).collect();
            return Err(not_found("cluster with guards", cluster, &known));
        };
        let message = apply(guards)?;
        Ok(match guards.store.save().await {
            Ok(()) => message,
            Err(error) => format!("{message} (but not saved to stateDir: {error})"),
        })
    }

    fn record(
        &self,
        caller: &Caller,
        action: &'static str,
        target: String,
        reason: String,
        outcome: &Result<String, Refusal>,
    ) {
        self.audit.record(&AdminChange {
            who: Arc::clone(&caller.user),
            from: caller.address,
            action,
            target,
            how: String::new(),
            reason,
            outcome: outcome.as_ref().map(drop).map_err(|it| it.message.clone()),
        });
    }
}

fn not_found(what: &str, name: &str, known: &[String]) -> Refusal {
    let known = if known.is_empty() {
        "none".to_owned()
    } else {
        known.join(", ")
    };
    let message = format!("there is no {what} named {name:?}; known: {known}");
    refuse(StatusCode::NOT_FOUND, "NotFound", message)
}

fn respond(outcome: Result<String, Refusal>, headers: &HeaderMap) -> Response {
    match outcome {
        Ok(message) => done(StatusCode::OK, &message),
        Err(error) => refusal(error, headers),
    }
}
