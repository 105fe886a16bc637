//! Names the caller of a request whose token the apiserver checks itself.
//!
//! A known token keeps its last name, and is reviewed in the background. No rate limit or cached
//! rejection applies, since either could reject a valid caller. An invalid token costs the apiserver
//! one review in place of the request itself.

use std::sync::Arc;

use sluice_core::identity::UserInfo;

use super::{
    PresentedToken, Purpose, ReviewKey, ReviewResult, ReviewWait, TokenRejection, TokenReviews,
};
use crate::authn::limits::host;
use crate::authn::review::{REVIEW_WAIT, ReviewError};

impl TokenReviews {
    /// The service account of a token that no review has named yet, if its signature shows that.
    pub(in crate::authn) fn signed_account(
        &self,
        presented: PresentedToken<'_>,
        is_passed: bool,
    ) -> Option<Arc<UserInfo>> {
        // Unless it is passed on, a rejected token falls under the limits for invalid ones.
        if self.accepted.contains_key(&presented.digest)
            || (!is_passed && self.known_rejected.contains_key(&presented.digest))
            || !self.is_reviewable(presented.token)
        {
            return None;
        }
        self.accounts
            .user(presented.token, presented.unix_now)
            .map(Arc::new)
    }

    /// `signed` is the user that the token's signature proves. `wait` applies to an unknown token.
    pub(in crate::authn) async fn name_caller(
        self: &Arc<Self>,
        presented: PresentedToken<'_>,
        signed: Option<Arc<UserInfo>>,
        wait: ReviewWait,
    ) -> Result<ReviewResult, ReviewError> {
        let PresentedToken { token, digest, .. } = presented;
        let key = ReviewKey {
            digest,
            purpose: Purpose::Request,
        };
        let last = self.accepted.get(&digest).await;
        let is_fresh = last.as_ref().is_some_and(|last| last.is_fresh());
        let expiry = last.as_ref().and_then(|last| last.expiry);
        if signed.is_none() && last.is_none() && !self.is_reviewable(token) {
            return Ok(Err(TokenRejection::Invalid));
        }
        // A revoked token is still signed, and would use up the limits of its account. A mere 401
        // proves nothing, because a webhook or a kubelet can send one.
        let rejection = self.known_rejected.get(&digest).await;
        let signed = signed.filter(|_| !matches!(rejection, Some(TokenRejection::Invalid)));
        let Some(user) = signed.or(last.map(|last| last.user)) else {
            return self.name_unknown(presented, wait).await;
        };
        if is_fresh {
            return Ok(Ok(user));
        }
        let review = self.renewal(token, key, presented.unix_now);
        // An apiserver closes the shared connection on which it gets an invalid token, so a token
        // that was rejected or has expired waits for its review.
        if rejection.is_some() || expiry.is_some_and(|end| end <= presented.unix_now) {
            let result = self
                .known
                .run(key, &user.name, Some(REVIEW_WAIT), review)
                .await;
            return Ok(match result {
                Ok(Err(TokenRejection::Invalid)) => Err(TokenRejection::Invalid),
                _ => Ok(user),
            });
        }
        self.known.run_in_background(key, &user.name, review);
        Ok(Ok(user))
    }

    async fn name_unknown(
        self: &Arc<Self>,
        presented: PresentedToken<'_>,
        wait: ReviewWait,
    ) -> Result<ReviewResult, ReviewError> {
        let PresentedToken { token, digest, .. } = presented;
        let unix_now = presented.unix_now;
        let this = Arc::clone(self);
        let token = token.to_owned();
        let purpose = Purpose::Request;
        let review = Box::pin(async move {
            match this.cached(digest, purpose).await {
                Some(result) => Ok(result),
                None => Ok(this.send_review(&token, digest, unix_now, purpose).await?),
            }
        });
        let client = host(presented.source).to_string();
        let key = ReviewKey { digest, purpose };
        self.unknown
            .run(key, &client, wait.limit(true), review)
            .await
    }
}
