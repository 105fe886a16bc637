//! Bearer tokens judged by a `TokenReview`, the verdict kept for a while.
//!
//! ```text
//! accepted not long ago ............................ the verdict kept
//! refused a moment ago; no token to ask about ...... a refusal
//! its source has had too many refused, or too many
//! questions are asked already ...................... too many: no verdict
//! asked, once for all who wait: answered ........... the verdict, kept
//!                               out ................ the last acceptance, if it is not too old;
//!                                                    else an outage: no verdict
//! ```
//! Caches hold digests and never a token, and are bounded. Acceptances and refusals have one each,
//! so that made-up tokens push nobody out. Tokens that were accepted before, or that are well
//! signed, have places of their own to be asked about in: no flood can put their review off.

mod counts;
mod read;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use moka::future::Cache;
use moka::policy::EvictionPolicy;
use serde_json::{Value, json};
use sluice_core::identity::UserInfo;
use tokio::time::Instant;

use self::counts::increment;
use super::bearer::TokenDigest;
use super::cache;
use super::flights::Flights;
use super::jwt;
use super::limits::{Allowance, Debts, Source};
use super::review::{self, Reviewer, Unjudged};

pub use self::counts::TokenReviewCounts;

/// Refusals kept.
const REFUSED_MAX: u64 = 16_384;

/// Unknown tokens judged at once: a review takes milliseconds, so this is thousands a second.
const STRANGERS_AT_ONCE: usize = 64;

/// Known tokens judged again at once.
const KNOWN_AT_ONCE: usize = 32;

/// How long a token waits that has something to go by if nobody answers.
const KNOWN_WAIT: Duration = Duration::from_secs(1);

/// How long a request waits whose alternative costs the apiserver much more than the review.
const PATIENT_WAIT: Duration = Duration::from_secs(5);

/// How long nobody is asked about those after nobody has answered.
const OUTAGE_PAUSE: Duration = Duration::from_secs(5);

/// How long an acceptance is kept of a token at or past its end, which an apiserver forgives for a
/// minute: as long as it keeps its own.
const ENDING_ACCEPTED_FOR: Duration = Duration::from_secs(10);

const REVIEW_PATH: &str = "/apis/authentication.k8s.io/v1/tokenreviews";

/// What is asked about, and how long verdicts are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenReviewsOptions {
    /// An acceptance; a revoked token stays good this long.
    pub accepted_for: Duration,
    /// A refusal.
    pub refused_for: Duration,
    /// How much longer an acceptance is good while nobody can be asked.
    pub stale_for: Duration,
    /// Whether tokens that are not signed ones (JWT) are asked about.
    pub opaque: bool,
    /// Issuers whose signed tokens are asked about; empty: any.
    pub issuers: Vec<String>,
    /// Questions about unknown tokens a second.
    pub per_second: NonZeroU32,
    /// Refused tokens a second of one source.
    pub failures_per_second: NonZeroU32,
}

impl Default for TokenReviewsOptions {
    fn default() -> Self {
        TokenReviewsOptions {
            accepted_for: Duration::from_secs(120),
            refused_for: Duration::from_secs(10),
            stale_for: Duration::from_secs(300),
            opaque: true,
            issuers: Vec::new(),
            per_second: const { NonZeroU32::new(200).expect("not zero") },
            failures_per_second: const { NonZeroU32::new(10).expect("not zero") },
        }
    }
}

/// How long to wait for another review of a token that was accepted before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReviewWait {
    /// A second, and not at all while reviews are failing.
    Brief,
    /// As long as a review may take, unless the last one was waited for in vain.
    Patient,
}

/// Whether the cluster still accepts a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Confirmation {
    /// It did a moment ago.
    Recent,
    /// A new review has accepted it, perhaps with other groups than before.
    Renewed,
    /// No review has finished in time.
    Unavailable,
}

/// Judges tokens.
pub struct TokenReviews {
    reviewer: Arc<dyn Reviewer>,
    options: TokenReviewsOptions,
    /// For so long after its start, a review lets the gateway act for the caller.
    recent_for: Duration,
    accepted: Cache<TokenDigest, Accepted>,
    refused: Cache<TokenDigest, No>,
    /// Known tokens that were refused since: the cluster's last word outweighs a signature.
    revoked: Cache<TokenDigest, No>,
    strangers: Flights<TokenDigest, Verdict>,
    known: Flights<TokenDigest, Verdict>,
    debts: Debts,
    allowance: Allowance,
    born: Instant,
    /// Until when nobody is asked about known tokens, in milliseconds after `born`.
    paused: AtomicU64,
    /// A patient request has waited in vain, and no review has finished since.
    is_stuck: AtomicBool,
    counts: TokenReviewCounts,
}

#[derive(Clone)]
struct Accepted {
    user: Arc<UserInfo>,
    at: Instant,
    /// For so long nobody is asked again.
    fresh_for: Duration,
    /// When the token itself ends, as time since the Unix epoch.
    ends: Option<Duration>,
    /// A request with it has got a 401 since.
    is_expired: bool,
}

impl Accepted {
    fn is_fresh(&self) -> bool {
        !self.is_expired && self.at.elapsed() < self.fresh_for
    }

    fn is_fresh_within(&self, age: Duration) -> bool {
        self.is_fresh() && self.at.elapsed() < age
    }
}

/// Whom a token stands for.
type Verdict = Result<Arc<UserInfo>, No>;

/// The cluster has answered, and has not accepted a token. Either way it is not let in.
#[derive(Clone, Copy, Debug)]
pub(super) enum No {
    Invalid,
    /// One of its judges is out, by these words. Another may have refused it: their errors come joined.
    Undecided(&'static str),
}

/// The result for a token that has got a 401, while it cannot be reviewed.
const UNAUTHORIZED_UPSTREAM: No = No::Undecided("a request with it was unauthorized");

/// One question: a token, from where, and when.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asked<'a> {
    pub(super) token: &'a str,
    pub(super) digest: TokenDigest,
    pub(super) source: IpAddr,
    /// The present as time since the Unix epoch.
    pub(super) wall: Duration,
}

impl TokenReviews {
    /// Judges by asking `reviewer`.
    #[must_use]
    pub fn new(reviewer: Arc<dyn Reviewer>, options: TokenReviewsOptions) -> Self {
        let born = Instant::now();
        let lifetime = options.accepted_for.saturating_add(options.stale_for);
        let refused = Cache::builder()
            .max_capacity(REFUSED_MAX)
            .time_to_live(options.refused_for);
        TokenReviews {
            reviewer,
            recent_for: options.accepted_for,
            accepted: cache::of_users(lifetime, |accepted: &Accepted| &accepted.user),
            refused: refused.build(),
            revoked: Cache::builder()
                .max_capacity(REFUSED_MAX)
                .eviction_policy(EvictionPolicy::lru())
                .build(),
            strangers: Flights::new(STRANGERS_AT_ONCE),
            known: Flights::new(KNOWN_AT_ONCE),
            debts: Debts::new(options.failures_per_second),
            allowance: Allowance::new(options.per_second),
            options,
            born,
            paused: AtomicU64::new(0),
            is_stuck: AtomicBool::new(false),
            counts: TokenReviewCounts::default(),
        }
    }

    /// Sets how old a review may be for [`super::Authenticator::confirm_token`]. By default, that
    /// is [`TokenReviewsOptions::accepted_for`].
    #[must_use]
    pub fn with_recent_for(mut self, age: Duration) -> Self {
        self.recent_for = age;
        self
    }

    pub(super) async fn is_recent(&self, digest: TokenDigest) -> bool {
        let accepted = self.accepted.get(&digest).await;
        accepted.is_some_and(|it| it.is_fresh_within(self.recent_for))
    }

    /// The entry stays, so that a client's 401s cannot use up the reviews of unknown tokens.
    pub(super) async fn expire(&self, digest: TokenDigest) {
        if let Some(mut accepted) = self.accepted.get(&digest).await {
            accepted.is_expired = true;
            self.accepted.insert(digest, accepted).await;
        }
        self.revoked.insert(digest, UNAUTHORIZED_UPSTREAM).await;
    }

    pub(super) fn counts(&self) -> &TokenReviewCounts {
        &self.counts
    }

    /// Who the token stands for.
    ///
    /// # Errors
    /// When there is no verdict; nothing is kept then.
    pub(super) async fn judge(self: &Arc<Self>, asked: Asked<'_>) -> Result<Verdict, Unjudged> {
        match self.accepted.get(&asked.digest).await {
            Some(accepted) if accepted.is_fresh() => Ok(Ok(accepted.user)),
            Some(accepted) if self.is_good_without_asking(&accepted, asked.wall) => {
                let last = match accepted.is_expired {
                    true => Err(UNAUTHORIZED_UPSTREAM),
                    false => Ok(accepted.user),
                };
                Ok(self.ask_briefly(asked).await.unwrap_or(last))
            }
            _ => self.judge_stranger(asked).await.inspect_err(|unjudged| {
                if matches!(unjudged, Unjudged::TooMany(_)) {
                    increment(&self.counts.throttled);
                }
            }),
        }
    }

    /// Whether a token that is well signed holds in the cluster's eyes, too. It does while nobody
    /// can be asked, unless it was refused before.
    pub(super) async fn confirms(self: &Arc<Self>, asked: Asked<'_>) -> Result<(), No> {
        if let Some(accepted) = self.accepted.get(&asked.digest).await
            && accepted.is_fresh()
        {
            return Ok(());
        }
        match self.ask_briefly(asked).await {
            Some(verdict) => verdict.map(drop),
            None => self.revoked.get(&asked.digest).await.map_or(Ok(()), Err),
        }
    }

    fn is_good_without_asking(&self, accepted: &Accepted, wall: Duration) -> bool {
        let most = self
            .options
            .accepted_for
            .saturating_add(self.options.stale_for);
        accepted.at.elapsed() < most && accepted.ends.is_none_or(|ends| wall < ends)
    }

    /// A verdict that needs no question.
    async fn kept(&self, digest: TokenDigest) -> Option<Verdict> {
        match self.accepted.get(&digest).await {
            Some(accepted) if accepted.is_fresh_within(self.recent_for) => Some(Ok(accepted.user)),
            _ => self.refused.get(&digest).await.map(Err),
        }
    }

    async fn judge_stranger(self: &Arc<Self>, asked: Asked<'_>) -> Result<Verdict, Unjudged> {
        let (digest, source) = (asked.digest, Source::Address(asked.source));
        if let Some(no) = self.refused.get(&digest).await {
            return Ok(Err(no));
        }
        if !self.is_asked_about(asked.token) {
            return Ok(Err(No::Invalid));
        }
        self.debts.check(source)?;
        let (this, token, wall) = (Arc::clone(self), asked.token.to_owned(), asked.wall);
        let asking = async move {
            if let Some(verdict) = this.kept(digest).await {
                return Ok(verdict);
            }
            // Others of this source may have been refused meanwhile.
            this.debts.check(source)?;
            this.allowance.take()?;
            this.ask(&token, digest, wall, Some(source)).await
        };
        self.strangers.share(digest, asking).await
    }

    /// What need not be asked about: in some clusters nobody's token looks so.
    pub(super) fn is_asked_about(&self, token: &str) -> bool {
        if self.options.opaque && self.options.issuers.is_empty() {
            return true;
        }
        match jwt::peek(token) {
            None => self.options.opaque,
            Some(peeked) => {
                let issuers = &self.options.issuers;
                issuers.is_empty() || issuers.iter().any(|i| peeked.issuer.as_ref() == Some(i))
            }
        }
    }

    async fn ask_briefly(self: &Arc<Self>, asked: Asked<'_>) -> Option<Verdict> {
        let asking = self.ask_again(asked.token, asked.digest, asked.wall, ReviewWait::Brief);
        asking.await
    }

    /// The answer about a token that has something else to go by; `None` when there is none soon.
    pub(super) async fn ask_again(
        self: &Arc<Self>,
        token: &str,
        digest: TokenDigest,
        wall: Duration,
        wait: ReviewWait,
    ) -> Option<Verdict> {
        if let Some(no) = self.refused.get(&digest).await {
            return Some(Err(no));
        }
        let wait = match wait {
            ReviewWait::Patient if !self.is_stuck.load(Ordering::Relaxed) => PATIENT_WAIT,
            _ if self.since_born() < self.paused.load(Ordering::Relaxed) => return None,
            _ => KNOWN_WAIT,
        };
        let (this, token) = (Arc::clone(self), token.to_owned());
        let asking = self.known.share(digest, async move {
            if let Some(verdict) = this.kept(digest).await {
                return Ok(verdict);
            }
            let verdict = this.ask(&token, digest, wall, None).await?;
            // However late: slow is not out.
            this.paused.store(0, Ordering::Relaxed);
            this.is_stuck.store(false, Ordering::Relaxed);
            match verdict {
                Ok(_) => this.revoked.invalidate(&digest).await,
                Err(no) => this.revoked.insert(digest, no).await,
            }
            Ok(verdict)
        });
        let started = Instant::now();
        let why = match tokio::time::timeout(wait, asking).await {
            Ok(Ok(verdict)) => return Some(verdict),
            Ok(Err(unjudged)) => unjudged.to_string(),
            Err(_) => format!("no response within {wait:?}"),
        };
        if wait == PATIENT_WAIT && started.elapsed() > KNOWN_WAIT {
            self.is_stuck.store(true, Ordering::Relaxed);
        }
        let until = self.since_born() + u64::try_from(OUTAGE_PAUSE.as_millis()).unwrap_or(0);
        if self.paused.fetch_max(until, Ordering::Relaxed) < self.since_born() {
            tracing::warn!(
                "TokenReview is unavailable; known tokens are passed on to the apiservers: {why}"
            );
        }
        None
    }

    fn since_born(&self) -> u64 {
        u64::try_from(self.born.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Asks and keeps the verdict; `payer` is charged for any answer but a yes.
    async fn ask(
        &self,
        token: &str,
        digest: TokenDigest,
        wall: Duration,
        payer: Option<Source<'_>>,
    ) -> Result<Verdict, Unjudged> {
        let review = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenReview",
            "spec": { "token": token },
        });
        let at = Instant::now();
        let status = review::ask(self.reviewer.as_ref(), REVIEW_PATH, &review).await;
        self.counts.took(at.elapsed());
        let status = status.inspect_err(|_| increment(&self.counts.failed))?;
        let user = if status.get("authenticated") == Some(&Value::Bool(true)) {
            read::user(status.get("user").unwrap_or(&Value::Null))
        } else {
            UserInfo::default()
        };
        // A name is what makes a user: an empty one would go upstream as the gateway itself.
        if user.name.is_empty() {
            if let Some(payer) = payer {
                self.debts.charge(payer);
            }
            let no = read::sign_of_outage(&status).map_or(No::Invalid, No::Undecided);
            increment(match no {
                No::Invalid => &self.counts.rejected,
                No::Undecided(_) => &self.counts.failed,
            });
            self.refused.insert(digest, no).await;
            self.accepted.invalidate(&digest).await;
            return Ok(Err(no));
        }
        increment(&self.counts.authenticated);
        let user = self.keep(token, digest, user, (at, wall)).await;
        Ok(Ok(user))
    }

    /// Keeps an acceptance; the same user stays the same value, by which others know it again.
    async fn keep(
        &self,
        token: &str,
        digest: TokenDigest,
        user: UserInfo,
        (at, wall): (Instant, Duration),
    ) -> Arc<UserInfo> {
        let old = self.accepted.get(&digest).await;
        let user = match old {
            Some(old) if *old.user == user => old.user,
            _ => Arc::new(user),
        };
        let ends = jwt::peek(token).and_then(|peeked| peeked.ends);
        let left = ends.map_or(Duration::MAX, |ends| ends.saturating_sub(wall));
        let accepted = Accepted {
            user: Arc::clone(&user),
            at,
            fresh_for: self.options.accepted_for.min(left.max(ENDING_ACCEPTED_FOR)),
            ends,
            is_expired: false,
        };
        self.accepted.insert(digest, accepted).await;
        user
    }
}
