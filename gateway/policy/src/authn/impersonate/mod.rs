//! `--as`: whether a caller may be whom its request asks to be made as.
//!
//! Each header is authorised by itself, as a kube-apiserver does it, in one [`mode`] after the other
//! until one allows all. Verdicts are kept for a few seconds.
//! No rate rule has seen the request yet, so a caller pays for its refusals here.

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
use self::target::Target;
pub(super) use self::target::read;
use super::attributes::Attributes;
use super::cache;
use super::flights::Flights;
use super::limits::{Debts, Source};
use super::review::{self, Reviewer, ReviewerOutage, Unjudged};
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::status::{Refusal, Stage};

/// As long as kube-apiserver keeps its own verdicts on impersonation.
const VERDICT_LIFETIME: Duration = Duration::from_secs(10);
/// Of verdicts kept: ten thousand with names of the usual length.
const VERDICTS_BYTES_MAX: u64 = 6 << 20;
/// Of one, beside its names.
const VERDICT_BYTES: usize = 512;
/// Reviews under way, of all callers.
const REVIEWS_AT_ONCE: usize = 64;
/// Refusals a second of one caller: people mistype more slowly.
const REFUSALS_MAX: NonZeroU32 = NonZeroU32::new(10).expect("not zero");
/// Reviews a second of one caller, where the constrained modes count.
const REVIEWS_MAX: NonZeroU32 = NonZeroU32::new(500).expect("not zero");
/// Questions a request may raise, one a header line: more is not a person's doing.
const QUESTIONS_MAX: usize = 64;
/// Of these, open at once: a slow authorizer makes eight rounds of it.
const QUESTIONS_AT_ONCE: usize = 8;
/// Callers whose last mode is remembered: as many as a kube-apiserver remembers.
const HABITS_MAX: u64 = 10_000;

/// All of the caller: an authorizer may go by the UID and by what the token was narrowed to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Asked {
    caller: Arc<UserInfo>,
    question: Attributes,
}

/// One mode, as it is tried for a request.
#[derive(Clone, Copy)]
struct Attempt {
    mode: Mode,
    /// Only a denial in the last mode denies the request, and counts against the caller.
    is_last: bool,
}

/// Judges impersonation by asking a cluster's own authorizer.
pub struct Impersonation {
    reviewer: Arc<dyn Reviewer>,
    verdicts: Cache<Asked, bool>,
    flights: Flights<Asked, bool>,
    debts: Debts,
    /// `None` where only the classic mode counts.
    constrained: Option<Constrained>,
}

/// What the constrained modes need to have kept.
struct Constrained {
    /// By caller and sort of target, the mode that last let it in. That is tried first, which
    /// saves the reviews of the others.
    habits: Cache<(String, &'static [Mode]), Mode>,
    /// For reviews that allow, too: with one narrow right a caller has ever new requests judged.
    reviews: Debts,
}

impl Impersonation {
    /// Judges by asking `reviewer`.
    #[must_use]
    pub fn new(reviewer: Arc<dyn Reviewer>) -> Self {
        let verdicts = Cache::builder()
            .weigher(|asked: &Asked, _| {
                // An entry keeps its caller alive, which matters only for an unusually large one.
                let caller = cache::weight(&asked.caller) - cache::USER_BYTES_MIN;
                u32::try_from(VERDICT_BYTES + asked.question.bytes() + caller).unwrap_or(u32::MAX)
            })
            .max_capacity(VERDICTS_BYTES_MAX)
            .time_to_live(VERDICT_LIFETIME)
            .build();
        Impersonation {
            reviewer,
            verdicts,
            flights: Flights::new(REVIEWS_AT_ONCE),
            debts: Debts::new(REFUSALS_MAX),
            constrained: None,
        }
    }

    /// Whether the constrained modes count, too. Only where the cluster has them: elsewhere a right to
    /// all verbs would grant what it was never meant to.
    #[must_use]
    pub fn with_constrained(mut self, is_on: bool) -> Self {
        self.constrained = is_on.then(|| Constrained {
            habits: Cache::new(HABITS_MAX),
            reviews: Debts::new(REVIEWS_MAX),
        });
        self
    }

    /// The user that `caller` is for this request, and whether a constrained mode has allowed that.
    pub(super) async fn authorize(
        self: &Arc<Self>,
        caller: &Arc<UserInfo>,
        target: Target,
        info: &RequestInfo,
    ) -> Result<(UserInfo, bool), Refusal> {
        if target.lines() > QUESTIONS_MAX {
            return Err(Refusal::new(
                Stage::Authn,
                StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
                "RequestHeaderFieldsTooLarge",
                format!("more than {QUESTIONS_MAX} impersonation headers"),
            ));
        }
        let Some(Constrained { habits, .. }) = &self.constrained else {
            let attempt = Attempt {
                mode: Mode::Classic,
                is_last: true,
            };
            self.judge_all(attempt, caller, &target, info).await?;
            return Ok((target.into_user(false), false));
        };
        let fitting = Mode::fitting(caller, &target);
        let key = (caller.name.clone(), fitting);
        let (habit, mut modes) = (habits.get(&key).await, fitting.to_vec());
        modes.sort_by_key(|mode| Some(*mode) != habit);
        let mut refusals = Vec::new();
        for &mode in &modes {
            let is_last = modes.last() == Some(&mode);
            let attempt = Attempt { mode, is_last };
            if let Err(refusal) = self.judge_all(attempt, caller, &target, info).await {
                refusals.push(refusal);
                continue;
            }
            if habit != Some(mode) {
                habits.insert(key, mode).await;
            }
            let is_constrained = mode != Mode::Classic;
            return Ok((target.into_user(is_constrained), is_constrained));
        }
        // It is a no only if each mode has said so.
        let told = refusals
            .into_iter()
            .min_by_key(|it| it.code == StatusCode::FORBIDDEN);
        Err(told.expect("the classic mode fits every target"))
    }

    async fn judge_all(
        self: &Arc<Self>,
        Attempt { mode, is_last }: Attempt,
        caller: &Arc<UserInfo>,
        target: &Target,
        info: &RequestInfo,
    ) -> Result<(), Refusal> {
        let caller = &mode.subject(caller);
        let mut judged = mode
            .questions(target, info)
            .into_iter()
            .map(|question| self.judge(caller, question, is_last));
        // The user first and alone: most who are refused may be nobody else at all.
        if let Some(user) = judged.next() {
            user.await?;
        }
        // In order, so that the same header is told to be at fault each time.
        let mut judged = stream::iter(judged).buffered(QUESTIONS_AT_ONCE);
        while let Some(judged) = judged.next().await {
            judged?;
        }
        Ok(())
    }

    async fn judge(
        self: &Arc<Self>,
        caller: &Arc<UserInfo>,
        question: Attributes,
        is_last: bool,
    ) -> Result<(), Refusal> {
        let asked = Asked {
            caller: Arc::clone(caller),
            question,
        };
        let allowed = self
            .verdict(&asked, is_last)
            .await
            .map_err(|unjudged| match unjudged {
                Unjudged::TooMany(seconds) => {
                    super::too_many("denied or pending impersonation checks", seconds)
                }
                Unjudged::Outage(outage) => {
                    let text = format!("impersonation could not be authorized: {outage}");
                    Refusal::unavailable(Stage::Authn, text)
                }
            })?;
        if allowed {
            Ok(())
        } else {
            Err(asked.question.forbidden(&caller.name))
        }
    }

    async fn verdict(self: &Arc<Self>, asked: &Asked, is_last: bool) -> Result<bool, Unjudged> {
        if let Some(allowed) = self.verdicts.get(asked).await {
            return Ok(allowed);
        }
        self.debts.check(Source::User(&asked.caller.name))?;
        self.flights
            .share(asked.clone(), Arc::clone(self).ask(asked.clone(), is_last))
            .await
    }

    async fn ask(self: Arc<Self>, asked: Asked, is_last: bool) -> Result<bool, Unjudged> {
        if let Some(allowed) = self.verdicts.get(&asked).await {
            return Ok(allowed);
        }
        let Asked { caller, question } = &asked;
        // Others of this caller's may have been refused meanwhile.
        self.debts.check(Source::User(&caller.name))?;
        if let Some(Constrained { reviews, .. }) = &self.constrained {
            reviews.check(Source::User(&caller.name))?;
            reviews.charge(Source::User(&caller.name));
        }
        let status = review::access(self.reviewer.as_ref(), caller, question).await?;
        let allowed = status.get("allowed") == Some(&Value::Bool(true));
        if !allowed {
            if is_last {
                self.debts.charge(Source::User(&caller.name));
            }
            if !review::is_no(&status) {
                return Err(
                    ReviewerOutage("an authorizer of the cluster has failed".to_owned()).into(),
                );
            }
        }
        self.verdicts.insert(asked, allowed).await;
        Ok(allowed)
    }
}
