//! Whether an apiserver authorizes as the cache's local authorization assumes.

use sluice_cache::Authorizers;

use super::Finding;
use crate::direct_api::Api;

pub(super) async fn check(api: &Api, endpoint: &str) -> Option<Finding> {
    // A missing permission is a finding of its own.
    match Authorizers::read(api.client()).await.ok()? {
        Authorizers::NodeAndRbac => None,
        Authorizers::Other(flag) => Some(Finding::error(
            endpoint,
            format!("it runs with {flag}, so the cache cannot authorize locally"),
            "remove authorization.local from the CachePolicy",
        )),
        _ => Some(Finding::warning(
            endpoint,
            "it serves no /flagz, so the gateway would not notice a new authorizer",
            "enable its feature gate ComponentFlagz, or remove authorization.local from the CachePolicy",
        )),
    }
}
