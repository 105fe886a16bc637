//! The rejections of rules: 429, or 403 for a rule that forbids, since waiting would not help.

use std::sync::Arc;

use sluice_core::status::{Refusal, Stage};
use sluice_ratelimit::{Reason, Rejection};

use super::live::RuleState;
use super::spec::Refuse;
use crate::rejection::too_many_requests;

/// A request that a breaker, a ban or a limit has rejected.
#[derive(Debug)]
pub struct Rejected {
    /// The response.
    pub refusal: Box<Refusal>,
    /// The name of the bucket, if it was a limit.
    pub bucket: Option<Arc<str>>,
}

impl From<Refusal> for Rejected {
    fn from(refusal: Refusal) -> Self {
        Rejected {
            refusal: Box::new(refusal),
            bucket: None,
        }
    }
}

impl From<Rejected> for Refusal {
    fn from(rejected: Rejected) -> Self {
        *rejected.refusal
    }
}

/// What a rejection by one bucket says. Waiting requests keep it beyond a reload.
#[derive(Debug)]
pub(super) struct BucketLabel {
    /// The limit in words.
    pub(super) limit: Arc<str>,
    pub(super) name: String,
    /// The rule's `message`.
    pub(super) advice: Option<Arc<str>>,
}

impl BucketLabel {
    /// Counts and describes a rejection by the bucket.
    pub(super) fn reject(&self, rule: &RuleState, rejection: &Rejection) -> Rejected {
        rule.count_refusal(rejection.reason);
        let id = &rule.id;
        let limit = &self.limit;
        let message = match rejection.reason {
            Reason::InFlight => format!("too many requests at once: rule {id} admits {limit}"),
            _ => format!("too many requests: rule {id} admits {limit}"),
        };
        self.complete(rule, too_many_requests(Stage::Limit, message, rejection))
    }

    /// Rejects a request whose token is due in time, but which cannot wait for it here.
    pub(super) fn cannot_wait(&self, rule: &RuleState) -> Rejected {
        rule.count_refusal(Reason::Rate);
        let message = format!("too many requests: cannot wait for rule {}", rule.id);
        self.complete(
            rule,
            Refusal::too_many_requests(Stage::Limit, message, Some(1)),
        )
    }

    fn complete(&self, rule: &RuleState, mut refusal: Refusal) -> Rejected {
        refusal.rule = Some(rule.id.to_string());
        refusal.message.extend([" (bucket ", &self.name, ")"]);
        if let Some(advice) = &self.advice {
            refusal.message.extend([": ", &**advice]);
        }
        Rejected {
            refusal: Box::new(refusal),
            bucket: Some(self.name.as_str().into()),
        }
    }
}

/// How long a client is sent away for by a rule that refuses all: as long as it takes an operator
/// to look again, spread by `noise` so that they do not come back in step.
const ALWAYS_WAIT_SECONDS: u32 = 5;

/// Refused by a rule that refuses everything it matches.
pub(super) fn always(rule: &str, refuse: Refuse, advice: Option<&str>, noise: u64) -> Refusal {
    let mut refusal = match refuse {
        Refuse::Busy => {
            let advice = advice.map(|it| format!(": {it}")).unwrap_or_default();
            let message = format!("rule {rule} temporarily rejects this request{advice}");
            let spread = u32::try_from(noise % u64::from(ALWAYS_WAIT_SECONDS)).unwrap_or(0);
            Refusal::too_many_requests(Stage::Breaker, message, Some(ALWAYS_WAIT_SECONDS + spread))
        }
        Refuse::Forbidden => {
            let message = match advice {
                Some(advice) => format!("rule {rule} forbids this request: {advice}"),
                None => {
                    format!("rule {rule} forbids this request; contact the gateway's administrator")
                }
            };
            Refusal::forbidden(Stage::Limit, message)
        }
    };
    refusal.rule = Some(rule.to_owned());
    refusal
}
