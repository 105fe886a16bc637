//! Connects [`sluice_recycle_bin::admin`] to the admin listener and its audit log.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use serde::Deserialize;
use sluice_core::status::{Refusal, Stage};
use sluice_recycle_bin::{Bins, admin};

use super::AdminHandles;
use super::access::Caller;
use super::answer::{done, internal_error, items, json, read, refusal, refuse};
use super::handles::AuditSink;
use super::query::time;

#[derive(Clone)]
struct Handles {
    bins: Bins,
    audit: Arc<dyn AuditSink>,
}

pub(crate) fn routes(bins: Bins, audit: Arc<dyn AuditSink>) -> Router<AdminHandles> {
    Router::new()
        .route("/admin/v1/bin", get(list))
        .route("/admin/v1/bin/purge", post(purge))
        .route("/admin/v1/bin/{id}", get(objects))
        .route("/admin/v1/bin/{id}/names", get(names))
        .route("/admin/v1/bin/{id}/volumes", get(volumes))
        .with_state(Handles { bins, audit })
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ListQuery {
    ids: String,
    namespace: String,
    kind: String,
    name: String,
    user: String,
    since: String,
    until: String,
}

fn filter(uri: &Uri, caller: &Caller) -> Result<admin::Filter, Refusal> {
    let query: ListQuery = super::query::parse(uri)?;
    if !(caller.is_operator || (query.namespace.is_empty() && query.name.is_empty())) {
        let message = "the read-only role cannot search the recycle bin by namespace or name";
        return Err(refuse(StatusCode::FORBIDDEN, "Forbidden", message));
    }
    let ids = query.ids.split_terminator(',');
    Ok(admin::Filter {
        ids: ids.map(str::to_owned).collect(),
        since: time("since", &query.since)?,
        until: time("until", &query.until)?,
        namespace: query.namespace,
        name: query.name,
        kind: query.kind,
        user: query.user,
    })
}

async fn list(
    State(handles): State<Handles>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let filter = match filter(&uri, &caller) {
        Ok(filter) => filter,
        Err(error) => return refusal(error, &headers),
    };
    match admin::search(&handles.bins, &filter).await {
        Ok(mut batches) => {
            if !caller.is_operator {
                batches.iter_mut().for_each(admin::Item::hide_names);
            }
            let is_enabled = !(handles.bins)().is_empty();
            json(&serde_json::json!({"enabled": is_enabled, "items": batches}))
        }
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
        Ok(None) => return refusal(no_batch(&handles.bins, &id), &headers),
        Err(error) => return refusal(unreadable(&error), &headers),
    };
    let change = caller.change("bin", &format!("batch/{id}"), "read the objects");
    handles.audit.record(&change);
    json_lines(Body::from_stream(lines))
}

async fn names(
    State(handles): State<Handles>,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Response {
    match admin::names(&handles.bins, &id).await {
        Ok(Some(lines)) => json_lines(Body::from_stream(lines)),
        Ok(None) => refusal(no_batch(&handles.bins, &id), &headers),
        Err(error) => refusal(unreadable(&error), &headers),
    }
}

async fn volumes(
    State(handles): State<Handles>,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Response {
    let error = match admin::volumes(&handles.bins, &id).await {
        Ok(Some(volumes)) => return items(&volumes),
        Ok(None) => no_batch(&handles.bins, &id),
        Err(admin::VolumesError::Disk(error)) => unreadable(&error),
        Err(error @ admin::VolumesError::Cluster(_)) => {
            Refusal::unavailable(Stage::Admin, error.to_string())
        }
    };
    refusal(error, &headers)
}

fn json_lines(body: Body) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "application/x-ndjson"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, body).into_response()
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Purge {
    id: String,
    #[serde(default)]
    reason: String,
}

async fn purge(
    State(handles): State<Handles>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let Purge { id, reason } = match read(body).await {
        Ok(request) => request,
        Err(error) => return refusal(error, &headers),
    };
    let outcome = match admin::purge(&handles.bins, &id).await {
        Ok(false) => return refusal(no_batch(&handles.bins, &id), &headers),
        Ok(true) => Ok(()),
        Err(error) => Err(format!("batch {id:?} is not completely removed: {error}")),
    };
    let mut change = caller.change("bin.purge", &format!("batch/{id}"), &reason);
    change.outcome = outcome;
    let response = match &change.outcome {
        Ok(()) => done(StatusCode::OK, &format!("batch {id} is purged")),
        Err(message) => refusal(internal_error(message.clone()), &headers),
    };
    change.code = response.status();
    handles.audit.record(&change);
    response
}

fn no_batch(bins: &Bins, id: &str) -> Refusal {
    let message = if bins().is_empty() {
        format!(
            "the recycle bin is off, so it has no batch {id:?}; `sluice enforce bin` turns it on"
        )
    } else {
        format!(
            "the recycle bin has no batch {id:?}; it may have expired, or be on another replica"
        )
    };
    refuse(StatusCode::NOT_FOUND, "NotFound", message)
}

fn unreadable(error: &std::io::Error) -> Refusal {
    let message = format!("the recycle bin's directory in stateDir cannot be read: {error}");
    internal_error(message)
}
