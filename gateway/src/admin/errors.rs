//! `GET /admin/v1/errors`: the apiservers' recent errors by cause, the most frequent first.

use std::cmp::Reverse;
use std::sync::Arc;

use arc_swap::ArcSwap;
use axum::routing::get;
use axum::{Extension, Router};
use sluice_admin_api::errors::{FailingWrite, UpstreamError};

use super::AdminHandles;
use super::access::Caller;
use super::answer::json;
use super::roles::HIDDEN_NAME;
use crate::snapshot::{RoutingSnapshot, Target};

/// What the read-only role sees in place of a message, which may name an object.
const HIDDEN_CAUSE: &str = "an operator's status shows the cause";

pub(crate) fn routes(snapshot: Arc<ArcSwap<RoutingSnapshot>>) -> Router<AdminHandles> {
    let handler = async move |Extension(caller): Extension<Caller>| {
        json(&recent(&snapshot.load(), caller.is_operator))
    };
    Router::new().route("/admin/v1/errors", get(handler))
}

fn recent(snapshot: &RoutingSnapshot, is_operator: bool) -> serde_json::Value {
    let mut errors = Vec::new();
    let mut failing_writes = Vec::new();
    let mut unverified = 0;
    for route in snapshot.routes() {
        if let Target::Upstream(cluster) = &route.target {
            unverified += cluster.recent_errors().unverified();
            let counts = cluster.recent_errors().counts().into_iter();
            errors.extend(counts.map(|error| UpstreamError {
                cluster: Arc::clone(&route.name),
                code: error.code,
                api: error.api,
                request: error.request,
                cause: error.cause,
                count: error.count,
            }));
            let writes = cluster.recent_errors().failing_writes().into_iter();
            failing_writes.extend(writes.map(|write| FailingWrite {
                cluster: Arc::clone(&route.name),
                request: write.request,
                count: write.count,
                clients: write.clients,
                webhook: write.webhook,
            }));
        }
    }
    if !is_operator {
        for error in &mut errors {
            HIDDEN_CAUSE.clone_into(&mut error.cause);
            // Outside the API groups, the start of a path can be any text.
            error.api = error.api.as_ref().map(|_| HIDDEN_NAME.to_owned());
        }
        for write in &mut failing_writes {
            write.webhook = write.webhook.as_ref().map(|_| HIDDEN_NAME.to_owned());
        }
    }
    errors.sort_by_cached_key(|error| (Reverse(error.count), error.cause.clone()));
    failing_writes.sort_by_key(|write| Reverse(write.count));
    serde_json::json!({"items": errors, "unverified": unverified, "failingWrites": failing_writes})
}
