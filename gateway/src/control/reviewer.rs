//! Sends `authn`'s TokenReviews and SubjectAccessReviews to an upstream cluster, so that neither
//! module depends on the other.

use std::sync::Arc;

use bytes::Bytes;
use http::Method;
use serde_json::Value;
use sluice_kube::{Client, Limits, Path, Request};
use sluice_policy::authn::{ReviewFuture, Reviewer, ReviewerOutage};
use sluice_proxy::upstream::Cluster;

/// A `TokenReview` response repeats the token, of up to 1 MiB, and adds the groups in it.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// Sends reviews to a cluster with the gateway's own credential.
pub(super) struct ClusterReviewer(pub(super) Arc<Cluster>);

impl Reviewer for ClusterReviewer {
    fn post(&self, path: &'static str, review: Bytes) -> ReviewFuture<'_> {
        Box::pin(async move {
            let limits = Limits {
                bytes: RESPONSE_BYTES_MAX,
                ..Limits::SMALL
            };
            let request = Request::new(Method::POST, Path::fixed(path));
            let request = request.body("application/json", review).repeatable();
            let response = Client::new(&*self.0, limits).send(request).await;
            match response.map(|it| (it.status, it.body)) {
                Ok((status, response)) if status.is_success() => {
                    // A denial is cached and acted on, so do not trust one from an apiserver that
                    // may not have loaded its RBAC rules yet.
                    if self.0.is_starting() && !is_positive(&response) {
                        return Err(ReviewerOutage("the apiserver is still starting".to_owned()));
                    }
                    Ok(response)
                }
                // If the gateway's own credential is rejected, that says nothing about the user.
                Ok((status, _)) => Err(ReviewerOutage(format!("{path} returned {status}"))),
                Err(error) => Err(ReviewerOutage(error.to_string())),
            }
        })
    }
}

/// Whether a `TokenReview` authenticated the token, or a `SubjectAccessReview` allowed the request.
fn is_positive(response: &[u8]) -> bool {
    let response: Value = serde_json::from_slice(response).unwrap_or_default();
    let is_true = |field| response.pointer(field) == Some(&Value::Bool(true));
    is_true("/status/authenticated") || is_true("/status/allowed")
}
