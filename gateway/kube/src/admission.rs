//! Serves a validating admission webhook: authentication, the size limit and the envelope of an
//! `AdmissionReview`. A [`Webhook`] reads the review and decides.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::to_bytes;
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use axum::{Json, Router};
use bytes::Bytes;
use http::{Extensions, StatusCode};
use serde_json::{Value, json};

/// Two objects of the 3 MiB that an apiserver accepts, and room for the rest.
const BODY_BYTES_MAX: usize = 8 << 20;

/// The webhook of one cluster.
pub trait Webhook: Send + Sync + 'static {
    /// The route, with `{cluster}` in place of the cluster's name.
    const ROUTE: &'static str;
    /// The message of the 404 for a cluster that does not have this webhook.
    const NOT_FOUND: &'static str;

    /// Returns the review's `response`, or `None` if `body` is not an `AdmissionReview`.
    fn admit(&self, body: &Bytes) -> impl Future<Output = Option<Value>> + Send;
}

/// Returns the active webhooks by cluster. Called for each review, because a reload replaces them.
type Webhooks<W> = Arc<dyn Fn() -> BTreeMap<String, Arc<W>> + Send + Sync>;

/// Tells from a request's extensions whether its client has presented a valid certificate.
pub type IsAuthenticated = fn(&Extensions) -> bool;

/// Serves `POST` on [`Webhook::ROUTE`] to authenticated clients.
pub fn router<W: Webhook>(webhooks: Webhooks<W>, is_authenticated: IsAuthenticated) -> Router {
    Router::new()
        .route(W::ROUTE, post(review::<W>))
        .with_state((webhooks, is_authenticated))
}

async fn review<W: Webhook>(
    State((webhooks, is_authenticated)): State<(Webhooks<W>, IsAuthenticated)>,
    Path(cluster): Path<String>,
    request: Request,
) -> Response {
    if !is_authenticated(request.extensions()) {
        let message = "the webhook requires a client certificate signed by its client CA";
        return (StatusCode::UNAUTHORIZED, message).into_response();
    }
    let Some(webhook) = webhooks().remove(&cluster) else {
        return (StatusCode::NOT_FOUND, W::NOT_FOUND).into_response();
    };
    // A body that is too large or truncated is rejected like an empty one.
    let body = to_bytes(request.into_body(), BODY_BYTES_MAX).await;
    let Some(response) = webhook.admit(&body.unwrap_or_default()).await else {
        let message = "the body is not an AdmissionReview of at most 8 MiB";
        return (StatusCode::BAD_REQUEST, message).into_response();
    };
    let version = "admission.k8s.io/v1";
    let kind = "AdmissionReview";
    Json(json!({"apiVersion": version, "kind": kind, "response": response})).into_response()
}
