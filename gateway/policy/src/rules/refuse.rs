//! The rejections of rules: 429, or 403 for a rule that forbids, since waiting would not help.

use sluice_core::status::{Refusal, Stage};
use sluice_ratelimit::{Reason, Rejection};

use super::spec::Refuse;
use crate::rejection::too_many_requests;

pub(super) fn by_limit(rule: &str, limit: &str, rejection: &Rejection) -> Refusal {
    let message = match rejection.reason {
        Reason::InFlight => format!("too many requests at once: rule {rule} admits {limit}"),
        _ => format!("too many requests: rule {rule} admits {limit}"),
    };
    let mut refusal = too_many_requests(Stage::Limit, message, rejection);
    refusal.rule = Some(rule.to_owned());
    refusal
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
