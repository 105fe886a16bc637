//! `GET /admin/v1/cache`: the state of the watch cache's feeds and of its local authorization.

use axum::Router;
use axum::routing::get;
use serde::Serialize;
use sluice_cache::{AuthorizationStatus, FeedStatus, ObservingStatus};

use super::answer::json;
use super::{AdminHandles, Source};

#[derive(Serialize)]
pub(crate) struct Status {
    pub(crate) items: Vec<FeedStatus>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) authorization: Vec<AuthorizationStatus>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) observing: Vec<ObservingStatus>,
}

pub(crate) fn routes(status: Source<Status>) -> Router<AdminHandles> {
    let handler = async move || {
        let mut status = status();
        status.authorization.retain(|it| it.state != "off");
        json(&status)
    };
    Router::new().route("/admin/v1/cache", get(handler))
}
