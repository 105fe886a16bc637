//! Authorizes impersonation (`kubectl --as`) with `SubjectAccessReview` requests.
//!
//! As in kube-apiserver, each impersonation header is authorized separately, and each applicable
//! [`mode`] is tried until one allows them all. Decisions are cached for a few seconds. This runs
//! before the rate rules, so it has its own limits per caller.

mod mode;
mod target;

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use http::StatusCode;
use moka::future::Cache;
use serde_json::Value;

use self::mode::Mode;
use self::target::RequestedIdentity;
pub(super) use self::target::read;
use super::attributes::Attributes;
use super::cache;
use super::limits::{Source, SourceLimit};
use super::review::{self, ReviewError, Reviewer, ReviewerOutage};
use super::single_flight::SingleFlight;
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::status::{Refusal, Stage};

/// How long a decision is cached. kube-apiserver caches its own as long.
const DECISION_LIFETIME: Duration = Duration::from_secs(10);
/// The cache's capacity: about 10,000 decisions with names of typical length.
const CACHE_BYTES_MAX: u64 = 6 << 20;
/// The size of a cached decision, excluding its strings.
const DECISION_BYTES: usize = 512;
/// The most concurrent reviews for one caller.
const CONCURRENT_REVIEWS: usize = 64;
/// Denials per second for one caller, far more than typing mistakes cause.
const DENIALS_PER_SECOND: NonZeroU32 = NonZeroU32::new(10).expect("not zero");
/// Reviews per second for one caller, if the constrained modes are enabled.
const REVIEWS_PER_SECOND: NonZeroU32 = NonZeroU32::new(500).expect("not zero");
/// The most concurrent reviews for one request. Each of its headers needs one.
pub(super) const CONCURRENT_REVIEWS_PER_REQUEST: usize = 8;
/// The most callers whose last mode is remembered, as in kube-apiserver.
const LAST_MODES_MAX: u64 = 10_000;

/// Identifies a decision. It has the whole caller, because an authorizer can also use the UID and
/// extras such as a token's scopes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct DecisionKey {
    caller: Arc<UserInfo>,
    attributes: Attributes,
}

/// Identifies the impersonations for which one successful mode is remembered.
#[derive(PartialEq, Eq, Hash)]
struct LastModeKey {
    caller_name: String,
    applicable: &'static [Mode],
}

/// Authorizes impersonation with the cluster's own authorizer.
pub struct Impersonation {
    reviewer: Arc<dyn Reviewer>,
    decisions: Cache<DecisionKey, bool>,
    single_flight: SingleFlight<DecisionKey, bool>,
    /// Limits each caller's denials.
    denials: SourceLimit,
    /// `None` if only the classic mode is enabled.
    constrained: Option<Constrained>,
}

/// The state that only the constrained modes need.
struct Constrained {
    /// The last successful mode, by caller and applicable modes. It is tried first, which saves the
    /// reviews for the others.
    last_modes: Cache<LastModeKey, Mode>,
    /// Limits all of a caller's reviews, including successful ones. These modes also review the
    /// request itself, so one narrow permission could cause any number of distinct reviews.
    reviews: SourceLimit,
}

impl Impersonation {
    /// Sends its reviews to `reviewer`.
    #[must_use]
    pub fn new(reviewer: Arc<dyn Reviewer>) -> Self {
        let decisions = Cache::builder()
            .weigher(|key: &DecisionKey, _| {
                // An entry keeps its caller alive, which matters only for an unusually large one.
                let caller = cache::weight(&key.caller) - cache::USER_BYTES_MIN;
                u32::try_from(DECISION_BYTES + key.attributes.bytes() + caller).unwrap_or(u32::MAX)
            })
            .max_capacity(CACHE_BYTES_MAX)
            .time_to_live(DECISION_LIFETIME)
            .build();
        Impersonation {
            reviewer,
            decisions,
            single_flight: SingleFlight::new(CONCURRENT_REVIEWS),
            denials: SourceLimit::new(DENIALS_PER_SECOND),
            constrained: None,
        }
    }

    /// Enables the constrained modes. Do so only if the cluster supports them. Otherwise a role
    /// with the verb `*` would allow impersonation that the apiserver denies.
    #[must_use]
    pub fn with_constrained(mut self, is_on: bool) -> Self {
        self.constrained = is_on.then(|| Constrained {
            last_modes: Cache::new(LAST_MODES_MAX),
            reviews: SourceLimit::new(REVIEWS_PER_SECOND),
        });
        self
    }

    /// Authorizes `caller` to impersonate `target`. Returns the effective user, and whether a
    /// constrained mode allowed it.
    pub(super) async fn authorize(
        self: &Arc<Self>,
        caller: &Arc<UserInfo>,
        target: RequestedIdentity,
        info: &RequestInfo,
    ) -> Result<(UserInfo, bool), Refusal> {
        let Some(Constrained { last_modes, .. }) = &self.constrained else {
            self.check_mode(Mode::Classic, true, caller, &target, info)
                .await?;
            return Ok((target.into_user(false), false));
        };
        let applicable = Mode::applicable(caller, &target);
        let key = LastModeKey {
            caller_name: caller.name.clone(),
            applicable,
        };
        let last_mode = last_modes.get(&key).await;
        let mut modes = applicable.to_vec();
        // The sort is stable, so the other modes stay in kube-apiserver's order.
        modes.sort_by_key(|mode| Some(*mode) != last_mode);
        let mut refusals = Vec::new();
        for &mode in &modes {
            let is_last = modes.last() == Some(&mode);
            if let Err(refusal) = self.check_mode(mode, is_last, caller, &target, info).await {
                refusals.push(refusal);
                continue;
            }
            if last_mode != Some(mode) {
                last_modes.insert(key, mode).await;
            }
            let is_constrained = mode != Mode::Classic;
            return Ok((target.into_user(is_constrained), is_constrained));
        }
        // Return 403 only if every mode denied it. A mode that failed might have allowed it.
        let refusal = refusals
            .into_iter()
            .min_by_key(|it| it.code == StatusCode::FORBIDDEN);
        Err(refusal.expect("the classic mode fits every target"))
    }

    /// Checks every permission that one mode requires. Only a denial in the last mode denies the
    /// request, and counts against the caller.
    async fn check_mode(
        self: &Arc<Self>,
        mode: Mode,
        is_last: bool,
        caller: &Arc<UserInfo>,
        target: &RequestedIdentity,
        info: &RequestInfo,
    ) -> Result<(), Refusal> {
        let caller = &mode.subject(caller);
        let mut checks = mode
            .required_permissions(target, info)
            .into_iter()
            .map(|attributes| self.check(caller, attributes, is_last));
        // Check the user alone first. Most denied callers may not impersonate at all, and then cost
        // only one review.
        if let Some(user) = checks.next() {
            user.await?;
        }
        // Results arrive in order, so the 403 always names the same header.
        let mut results = stream::iter(checks).buffered(CONCURRENT_REVIEWS_PER_REQUEST);
        while let Some(result) = results.next().await {
            result?;
        }
        Ok(())
    }

    /// Checks one permission, and turns a denial or a failure into a response.
    async fn check(
        self: &Arc<Self>,
        caller: &Arc<UserInfo>,
        attributes: Attributes,
        is_last: bool,
    ) -> Result<(), Refusal> {
        let key = DecisionKey {
            caller: Arc::clone(caller),
            attributes,
        };
        match self.decision(&key, is_last).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(key.attributes.forbidden(&caller.name)),
            Err(ReviewError::Throttled(seconds)) => {
                let what = "denied or pending impersonation checks";
                Err(super::throttled(what, seconds))
            }
            Err(ReviewError::Unavailable(outage)) => {
                let text = format!("impersonation could not be authorized: {outage}");
                Err(Refusal::unavailable(Stage::Authn, text))
            }
        }
    }

    /// Returns the cached decision, or waits for a review.
    async fn decision(
        self: &Arc<Self>,
        key: &DecisionKey,
        is_last: bool,
    ) -> Result<bool, ReviewError> {
        if let Some(allowed) = self.decisions.get(key).await {
            return Ok(allowed);
        }
        self.denials.check(Source::User(&key.caller.name))?;
        let review = Arc::clone(self).send_review(key.clone(), is_last);
        self.single_flight
            .run(key.clone(), &key.caller.name, None, review)
            .await
    }

    async fn send_review(
        self: Arc<Self>,
        key: DecisionKey,
        is_last: bool,
    ) -> Result<bool, ReviewError> {
        if let Some(allowed) = self.decisions.get(&key).await {
            return Ok(allowed);
        }
        let DecisionKey { caller, attributes } = &key;
        // The caller may have reached its limit during the wait for a permit.
        self.denials.check(Source::User(&caller.name))?;
        if let Some(Constrained { reviews, .. }) = &self.constrained {
            reviews.check(Source::User(&caller.name))?;
            reviews.charge(Source::User(&caller.name));
        }
        let status = review::access(self.reviewer.as_ref(), caller, attributes).await?;
        let allowed = status.get("allowed") == Some(&Value::Bool(true));
        if !allowed {
            if is_last {
                self.denials.charge(Source::User(&caller.name));
            }
            // A denial that an authorizer error caused must not be cached or returned as 403.
            if !review::is_denial(&status) {
                return Err(
                    ReviewerOutage("an authorizer of the cluster has failed".to_owned()).into(),
                );
            }
        }
        self.decisions.insert(key, allowed).await;
        Ok(allowed)
    }
}
