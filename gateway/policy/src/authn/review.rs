//! The questions put to a cluster itself, with the gateway's own credential.

use std::pin::Pin;

use bytes::Bytes;
use serde_json::Value;
use sluice_core::identity::UserInfo;
use sluice_kube::{SUBJECT_ACCESS_REVIEWS, subject_access_review};

use super::attributes::Attributes;

/// Nobody could be asked: an outage, never a verdict.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct ReviewerOutage(pub String);

/// Why there is no verdict.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Unjudged {
    /// Nobody could be asked.
    #[error(transparent)]
    Outage(#[from] ReviewerOutage),
    /// Too much was asked already; again in so many whole seconds.
    #[error("too many review requests")]
    TooMany(u32),
}

/// An answer on its way.
pub type ReviewFuture<'a> =
    Pin<Box<dyn Future<Output = Result<Bytes, ReviewerOutage>> + Send + 'a>>;

/// Whoever answers `TokenReview` and `SubjectAccessReview`: an upstream cluster, or a store.
pub trait Reviewer: Send + Sync {
    /// Posts a review and hands back the body of a successful answer. Any other answer is an
    /// outage: a verdict is inside a success.
    fn post(&self, path: &'static str, review: Bytes) -> ReviewFuture<'_>;
}

/// Posts a review and reads its `status`.
pub(super) async fn ask(
    reviewer: &dyn Reviewer,
    path: &'static str,
    review: &Value,
) -> Result<Value, ReviewerOutage> {
    let body = reviewer.post(path, Bytes::from(review.to_string())).await?;
    let mut answer: Value = serde_json::from_slice(&body)
        .map_err(|e| ReviewerOutage(format!("the response from {path} is not JSON: {e}")))?;
    match answer.get_mut("status").map(Value::take) {
        Some(status) if status.is_object() => Ok(status),
        _ => Err(ReviewerOutage(format!(
            "the response from {path} has no status"
        ))),
    }
}

/// The `status` of a `SubjectAccessReview`: may `user` do what these attributes say?
pub(super) async fn access(
    reviewer: &dyn Reviewer,
    user: &UserInfo,
    what: &Attributes,
) -> Result<Value, ReviewerOutage> {
    let review = subject_access_review(user, &what.borrowed());
    ask(reviewer, SUBJECT_ACCESS_REVIEWS, &review).await
}

/// Whether the `status` of a `SubjectAccessReview` is a plain no, and not an authorizer's failure.
pub(super) fn is_no(status: &Value) -> bool {
    let errors = status.get("evaluationError").and_then(Value::as_str);
    // A selector that cannot be read is told there as well, and is the client's own fault.
    let mut errors = errors.unwrap_or_default().split_terminator("; ");
    let has_failed = errors.any(|it| !it.starts_with("spec.resourceAttributes."));
    status.get("allowed") == Some(&Value::Bool(false)) && !has_failed
}
