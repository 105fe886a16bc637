//! The guards as a validating admission webhook, for requests that bypass the gateway.
//!
//! The apiserver has authorized the caller and supplies the objects, so there is no dry run and no
//! pinning. It reviews a collection item by item, with an empty name.

use std::sync::Arc;

use arc_swap::ArcSwap;
use axum::body::{Body, to_bytes};
use axum::extract::{Path, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use axum::{Extension, Json, Router};
use http::StatusCode;
use serde_json::{Value, json};
use sluice_core::identity::UserInfo;
use sluice_core::runtime::clock;
use sluice_policy::guard::{Action, ClusterState as _, Decision, Operation, Resource, text};

use super::ClusterGuards;
use crate::admin::Peer;
use crate::snapshot::RoutingSnapshot;

/// Two objects of the 3 MiB that an apiserver accepts, and room for the rest.
const BODY_BYTES_MAX: usize = 8 << 20;

/// Serves `POST /clusters/NAME`. Each request needs a [`Peer`] among its extensions.
pub(crate) fn router(snapshot: Arc<ArcSwap<RoutingSnapshot>>) -> Router {
    Router::new()
        .route("/clusters/{cluster}", post(review))
        .with_state(snapshot)
}

async fn review(
    State(snapshot): State<Arc<ArcSwap<RoutingSnapshot>>>,
    Extension(peer): Extension<Peer>,
    Path(cluster): Path<String>,
    body: Body,
) -> Response {
    if peer.user.is_none() {
        let message = "the webhook requires a client certificate signed by its client CA";
        return (StatusCode::UNAUTHORIZED, message).into_response();
    }
    let Some(guards) = snapshot.load().guards(&cluster).cloned() else {
        return (StatusCode::NOT_FOUND, "this cluster has no guards").into_response();
    };
    let bytes = to_bytes(body, BODY_BYTES_MAX).await.ok();
    let review = bytes.and_then(|it| sluice_core::json::read(&it).ok());
    let Some(request) = review.as_ref().and_then(|it| it.get("request")) else {
        let message = "the body is not an AdmissionReview of at most 8 MiB";
        return (StatusCode::BAD_REQUEST, message).into_response();
    };
    let decision = decide(&guards, request).await;
    let status = decision.denial.as_ref().map(|denial| {
        let (code, reason) = match denial.is_temporary {
            true => (429, "TooManyRequests"),
            false => (403, "Forbidden"),
        };
        json!({"code": code, "reason": reason, "message": denial.message})
    });
    let warnings: Vec<&str> = decision
        .observed
        .iter()
        .map(|it| it.message.as_str())
        .collect();
    Json(json!({
        "apiVersion": "admission.k8s.io/v1",
        "kind": "AdmissionReview",
        "response": {
            "uid": text(request, "/uid"),
            "allowed": status.is_none(),
            "status": status,
            "warnings": warnings,
        },
    }))
    .into_response()
}

async fn decide(guards: &ClusterGuards, request: &Value) -> Decision {
    let user = user(request);
    let Some(op) = operation(request, &user).filter(|it| guards.table.watches(it)) else {
        return Decision::default();
    };
    let (table, now) = (&guards.table, clock::wall());
    let field = |name: &str| request.get(name).unwrap_or(&Value::Null);
    let old = match op.subresource {
        // A Scale and an Eviction do not carry the labels of their object.
        "scale" | "eviction" => guards.upstream.read(&op.path()).await,
        _ => Ok(Some(field("oldObject").clone()).filter(Value::is_object)),
    };
    let evicted_uid = text(request, "/object/deleteOptions/preconditions/uid");
    let decision = match old {
        Err(why) => table.unverified(&op, &why, now),
        Ok(None) => Decision::default(),
        Ok(Some(old)) if op.action == Action::Update => {
            table.decide_update(&op, &old, field("object"), now)
        }
        // The apiserver will reject this eviction.
        Ok(Some(old)) if !evicted_uid.is_empty() && evicted_uid != text(&old, "/metadata/uid") => {
            Decision::default()
        }
        Ok(Some(old)) => {
            table
                .decide_delete(&op, &[old], &guards.upstream, now)
                .await
        }
    };
    guards.record(&op, &decision).await;
    decision
}

fn user(request: &Value) -> UserInfo {
    let groups = request
        .pointer("/userInfo/groups")
        .and_then(Value::as_array);
    let groups = groups.into_iter().flatten().filter_map(Value::as_str);
    UserInfo {
        name: text(request, "/userInfo/username").to_owned(),
        uid: text(request, "/userInfo/uid").to_owned(),
        groups: groups.map(str::to_owned).collect(),
        extra: Vec::new(),
    }
}

fn operation<'a>(request: &'a Value, user: &'a UserInfo) -> Option<Operation<'a>> {
    let resource = Resource {
        group: text(request, "/resource/group"),
        version: text(request, "/resource/version"),
        plural: text(request, "/resource/resource"),
    };
    let subresource = text(request, "/subResource");
    let action = match (text(request, "/operation"), subresource) {
        ("DELETE", "") | ("CREATE", "eviction") => Action::Delete,
        ("UPDATE", _) => Action::Update,
        _ => return None,
    };
    let is_namespace = resource.is("", "namespaces");
    Some(Operation {
        action,
        resource,
        subresource,
        namespace: if is_namespace {
            ""
        } else {
            text(request, "/namespace")
        },
        name: text(request, "/name"),
        user,
        is_dry_run: request.get("dryRun") == Some(&Value::Bool(true))
            || (subresource == "eviction"
                && text(request, "/object/deleteOptions/dryRun/0") == "All"),
    })
}
