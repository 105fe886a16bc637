//! Sends the review of a token, and records its result.

use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::{Value, json};
use sluice_core::identity::UserInfo;
use sluice_core::runtime::clock;
use sluice_core::runtime::log_limit::may_warn;

use super::counts::increment;
use super::{Purpose, ReviewResult, TokenRejection, TokenReviews, status};
use crate::authn::TokenDigest;
use crate::authn::review::{self, ReviewerOutage, SelfReview};

const TOKEN_REVIEWS: &str = "/apis/authentication.k8s.io/v1/tokenreviews";

impl TokenReviews {
    pub(super) async fn send_review(
        &self,
        token: &str,
        digest: TokenDigest,
        unix_now: Duration,
        purpose: Purpose,
    ) -> Result<ReviewResult, ReviewerOutage> {
        let started = clock::now();
        let result = self.request_user(token, purpose).await;
        let micros = u64::try_from(clock::since(started).as_micros()).unwrap_or_default();
        self.counts.micros.fetch_add(micros, Ordering::Relaxed);
        increment(match &result {
            Ok(Ok(_)) => &self.counts.authenticated,
            Ok(Err(TokenRejection::Invalid)) => &self.counts.rejected,
            _ => &self.counts.failed,
        });
        if let Err(outage) = &result
            && may_warn()
        {
            tracing::warn!(%outage, "cannot review a token");
        }
        match result? {
            Ok(user) => {
                self.rejected.invalidate(&digest).await;
                self.known_rejected.invalidate(&digest).await;
                let user = self
                    .cache_acceptance(token, digest, user, started, unix_now)
                    .await;
                Ok(Ok(user))
            }
            Err(rejection) => {
                // A review for one request may report a failed authenticator as an invalid token,
                // so its rejection is not cached for others.
                if purpose == Purpose::Decision {
                    self.rejected.insert(digest, rejection).await;
                }
                self.accepted.invalidate(&digest).await;
                Ok(Err(rejection))
            }
        }
    }

    async fn request_user(
        &self,
        token: &str,
        purpose: Purpose,
    ) -> Result<Result<UserInfo, TokenRejection>, ReviewerOutage> {
        match self.reviewer.review_self(token).await? {
            SelfReview::Accepted(body) => {
                let review: Value = serde_json::from_slice(&body).unwrap_or_default();
                let user = named_user(review.pointer("/status/userInfo"));
                let outage = || ReviewerOutage("the SelfSubjectReview names no user".to_owned());
                return user.map(Ok).ok_or_else(outage);
            }
            SelfReview::Unauthorized if purpose == Purpose::Request => {
                return Ok(Err(TokenRejection::Invalid));
            }
            // Only a `TokenReview` shows whether an authenticator has failed.
            SelfReview::Unauthorized | SelfReview::Unsupported => {}
        }
        let review = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenReview",
            "spec": { "token": token },
        });
        let status = review::send(self.reviewer.as_ref(), TOKEN_REVIEWS, &review).await?;
        let is_authenticated = status.get("authenticated") == Some(&Value::Bool(true));
        let user = named_user(status.get("user").filter(|_| is_authenticated));
        Ok(user.ok_or_else(|| {
            status::outage_symptom(&status)
                .map_or(TokenRejection::Invalid, TokenRejection::AuthenticatorFailed)
        }))
    }
}

/// With an empty name, a request would be forwarded with the gateway's own identity.
fn named_user(user: Option<&Value>) -> Option<UserInfo> {
    user.map(status::user).filter(|user| !user.name.is_empty())
}
