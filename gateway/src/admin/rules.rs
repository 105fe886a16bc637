//! `GET /admin/v1/rules`: the rule files that are active, which may not be those on disk.

use std::sync::Arc;

use arc_swap::ArcSwap;
use axum::Router;
use axum::http::HeaderMap;
use axum::routing::get;
use serde_json::{Value, json};

use super::AdminHandles;
use super::answer::{self, internal_error, refusal};
use crate::snapshot::RoutingSnapshot;

pub(crate) fn routes(snapshot: Arc<ArcSwap<RoutingSnapshot>>) -> Router<AdminHandles> {
    let show = move |headers: HeaderMap| {
        let snapshot = snapshot.load_full();
        async move {
            match tokio::task::spawn_blocking(move || active(&snapshot)).await {
                Ok(rules) => answer::json(&rules),
                Err(error) => refusal(internal_error(error.to_string()), &headers),
            }
        }
    };
    Router::new().route("/admin/v1/rules", get(show))
}

fn active(snapshot: &RoutingSnapshot) -> Value {
    let rules = &snapshot.rules;
    let files = rules.files().into_iter();
    let items: Vec<_> = files
        .map(|(file, text)| json!({ "file": file, "text": text }))
        .collect();
    json!({ "generation": snapshot.generation, "digest": rules.digest, "items": items })
}
