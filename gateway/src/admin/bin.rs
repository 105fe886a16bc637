//! Connects [`sluice_bin::admin`] to the admin listener and its audit log.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Extension, Router};
use sluice_bin::{Bins, admin};
use sluice_core::status::Refusal;

use super::AdminHandles;
use super::access::Caller;
use super::answer::{items, refusal, refuse};
use super::handles::{AdminChange, AuditSink};

#[derive(Clone)]
struct Handles {
    bins: Bins,
    audit: Arc<dyn AuditSink>,
}

pub(crate) fn routes(bins: Bins, audit: Arc<dyn AuditSink>) -> Router<AdminHandles> {
    Router::new()
        .route("/admin/v1/bin", get(list))
        .route("/admin/v1/bin/{id}", get(objects))
        .with_state(Handles { bins, audit })
}

async fn list(State(handles): State<Handles>, headers: HeaderMap) -> Response {
    match admin::list(&handles.bins).await {
        Ok(batches) => items(&batches),
        Err(error) => refusal(unreadable(&error), &headers),
    }
}

async fn objects(
    State(handles): State<Handles>,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Response {
    let lines = match admin::objects(&handles.bins, &id).await {
        Ok(Some(lines)) => lines,
        Ok(None) => {
            let message = format!(
                "the recycle bin has no batch {id:?}; it may have expired, or be on another replica"
            );
            return refusal(refuse(StatusCode::NOT_FOUND, "NotFound", message), &headers);
        }
        Err(error) => return refusal(unreadable(&error), &headers),
    };
    handles.audit.record(&AdminChange {
        who: caller.user,
        from: caller.address,
        action: "bin",
        target: format!("batch/{id}"),
        how: String::new(),
        reason: "read the objects".to_owned(),
        outcome: Ok(()),
    });
    let headers = [
        (header::CONTENT_TYPE, "application/x-ndjson"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, Body::from_stream(lines)).into_response()
}

fn unreadable(error: &std::io::Error) -> Refusal {
    let message = format!("the recycle bin's directory in stateDir cannot be read: {error}");
    refuse(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", message)
}
