//! Lets `authn` put its questions to an upstream cluster, without either knowing the other.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::Value;
use sluice_policy::authn::{ReviewFuture, Reviewer, ReviewerOutage};
use sluice_proxy::upstream::{CallOptions, Cluster};

/// A `TokenReview` response repeats the token, of up to 1 MiB, and adds the groups in it.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// Asks a cluster with the gateway's own credential.
pub(super) struct ClusterReviewer(pub(super) Arc<Cluster>);

impl Reviewer for ClusterReviewer {
    fn post(&self, path: &'static str, review: Bytes) -> ReviewFuture<'_> {
        Box::pin(async move {
            let options = CallOptions {
                answer_max: RESPONSE_BYTES_MAX,
                ..CallOptions::default()
            };
            let answer = self.0.call(path, review, options).await;
            match answer {
                Ok((status, answer)) if status.is_success() => {
                    // A no is kept and acted on, and may be of one that knows nobody yet.
                    if self.0.is_starting() && !is_yes(&answer) {
                        return Err(ReviewerOutage("the apiserver is still starting".to_owned()));
                    }
                    Ok(answer)
                }
                // A refusal of the gateway's own credential is an outage too, and no verdict.
                Ok((status, _)) => Err(ReviewerOutage(format!("{path} returned {status}"))),
                Err(error) => Err(ReviewerOutage(error.to_string())),
            }
        })
    }
}

/// Of a `TokenReview` or a `SubjectAccessReview`.
fn is_yes(answer: &[u8]) -> bool {
    let answer: Value = serde_json::from_slice(answer).unwrap_or_default();
    let says = |field| answer.pointer(field) == Some(&Value::Bool(true));
    says("/status/authenticated") || says("/status/allowed")
}
