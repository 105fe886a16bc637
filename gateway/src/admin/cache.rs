//! `GET /admin/v1/cache`: the state of the watch cache's feeds and of its local authorization.

use axum::Router;
use axum::routing::get;
use serde::{Deserialize, Serialize};
use sluice_cache::{AuthorizationStatus, FeedStatus, ObservingStatus, RequestCount};

use super::answer::json;
use super::{AdminHandles, Source};

#[derive(Deserialize, Serialize)]
pub(crate) struct Status {
    pub(crate) items: Vec<FeedStatus>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) authorization: Vec<AuthorizationStatus>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) observing: Vec<ObservingStatus>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) reads: Vec<ResourceReads>,
}

/// All reads of a cached resource. Its feeds do not see those that none could serve, such as tables.
#[derive(Deserialize, Serialize)]
pub(crate) struct ResourceReads {
    pub(crate) cluster: String,
    pub(crate) resource: String,
    pub(crate) hits: u64,
    pub(crate) total: u64,
}

impl ResourceReads {
    pub(crate) fn of(cluster: &str, counts: &[RequestCount]) -> Vec<Self> {
        let sum = |counts: &[RequestCount]| {
            let hits = counts
                .iter()
                .filter(|it| matches!(it.result, "hit" | "stale"));
            Some(ResourceReads {
                cluster: cluster.to_owned(),
                resource: counts.first()?.resource.clone(),
                hits: hits.map(|it| it.count).sum(),
                total: counts.iter().map(|it| it.count).sum(),
            })
        };
        let by_resource = counts.chunk_by(|a, b| a.resource == b.resource);
        by_resource.filter_map(sum).collect()
    }
}

pub(crate) fn routes(source: Source<Status>) -> Router<AdminHandles> {
    let handler = async move || {
        let mut status = source();
        status.authorization.retain(|it| !it.is_off());
        json(&status)
    };
    Router::new().route("/admin/v1/cache", get(handler))
}
