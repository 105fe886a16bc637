//! `GET /admin/v1/cache`: the state of the watch cache's feeds.

use axum::Router;
use axum::routing::get;
use sluice_cache::FeedStatus;

use super::answer::items;
use super::{AdminHandles, Source};

pub(crate) fn routes(status: Source<Vec<FeedStatus>>) -> Router<AdminHandles> {
    Router::new().route("/admin/v1/cache", get(async move || items(&status())))
}
