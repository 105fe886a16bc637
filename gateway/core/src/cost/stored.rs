//! Which requests take up space in etcd.

use crate::request::{RequestInfo, Verb};

/// Whether the request stores a revision of an object if it succeeds and changes something.
/// Deletions, which include evictions and the finalization of a namespace, do not count.
#[must_use]
pub fn may_store(info: &RequestInfo) -> bool {
    matches!(info.verb(), Verb::Create | Verb::Update | Verb::Patch)
        && info.is_resource()
        && !info.is_long_running()
        && !matches!(info.subresource(), "token" | "eviction" | "finalize")
        // These groups have only reviews.
        && !matches!(info.group(), "authentication.k8s.io" | "authorization.k8s.io")
        && info.query_value("dryRun").is_none_or(|value| value != "All")
}
