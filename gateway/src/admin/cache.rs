//! `GET /admin/v1/cache`: the state of the watch cache's feeds and of its local authorization.

use axum::Router;
use axum::routing::get;
use serde::Serialize;
use sluice_cache::{AuthorizationStatus, FeedStatus};

use super::answer::json;
use super::{AdminHandles, Source};

#[derive(Serialize)]
struct Status {
    items: Vec<FeedStatus>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    authorization: Vec<AuthorizationStatus>,
}

pub(crate) fn routes(
    status: Source<(Vec<FeedStatus>, Vec<AuthorizationStatus>)>,
) -> Router<AdminHandles> {
    let handler = async move || {
        let (items, mut authorization) = status();
        authorization.retain(|it| it.state != "off");
        json(&Status {
            items,
            authorization,
        })
    };
    Router::new().route("/admin/v1/cache", get(handler))
}
