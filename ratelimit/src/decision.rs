//! The result of an admission check: a permit, or a rejection with a retry delay.

use std::sync::Arc;
use std::time::Duration;

use crate::inflight::{InFlight, Permit};
use crate::moment::Moment;

/// Which limit rejected a request. The set is fixed, so it can be a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reason {
    /// The rate limit.
    Rate,
    /// The concurrency limit.
    InFlight,
    /// The debt from earlier requests.
    Debt,
    /// A breaker is open.
    BreakerOpen,
    /// A breaker is half-open, and all its probes are taken.
    BreakerHalfOpen,
    /// A breaker is ramping up, and did not select this request.
    BreakerRamp,
}

impl Reason {
    /// The reason as one word.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Reason::Rate => "rate",
            Reason::InFlight => "in-flight",
            Reason::Debt => "debt",
            Reason::BreakerOpen => "breaker-open",
            Reason::BreakerHalfOpen => "breaker-half-open",
            Reason::BreakerRamp => "breaker-ramp",
        }
    }
}

/// A rejected request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// When to retry. The delays of rejected requests are staggered, and guarantee nothing.
    pub retry_after: Duration,
    /// The limit that rejected it.
    pub reason: Reason,
}

/// The result of [`decide`].
#[derive(Debug)]
pub enum Decision {
    /// The request is admitted. Hold the permit while it runs.
    Admit(Permit),
    /// The request is rejected.
    Reject(Rejection),
}

/// Checks the concurrency limit, if any, and then `rate`. The permit is taken first because it can
/// be returned, so a rejected request uses no token.
#[must_use]
pub fn decide(
    in_flight: Option<(&Arc<InFlight>, u32)>,
    rate: impl FnOnce() -> Result<(), Rejection>,
    now: Moment,
    random: u64,
) -> Decision {
    let permit = match in_flight {
        None => Permit::unlimited(),
        Some((in_flight, max)) => match in_flight.acquire(max, now, random) {
            Ok(permit) => permit,
            Err(rejection) => return Decision::Reject(rejection),
        },
    };
    if let Err(rejection) = rate() {
        return Decision::Reject(rejection);
    }
    Decision::Admit(permit)
}
