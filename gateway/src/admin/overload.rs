//! `GET /admin/v1/overload`: limits, queues and the heaviest clients of each `OverloadPolicy`.

use axum::Router;
use axum::routing::get;
use sluice_policy::overload::Status;

use super::answer::items;
use super::{AdminHandles, Source};

pub(crate) fn routes(status: Source<Vec<Status>>) -> Router<AdminHandles> {
    Router::new().route("/admin/v1/overload", get(async move || items(&status())))
}
