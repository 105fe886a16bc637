//! The 429 that limits and breakers return.
//!
//! client-go retries after 429 and 503 alike, except at the start of a watch: after a 429 an informer
//! resumes from its resource version, and after a 5xx it lists everything again. A breaker that sheds
//! load must not cause relists.

use std::time::Duration;

use sluice_core::status::{Refusal, Stage};
use sluice_ratelimit::Rejection;

/// The longest `Retry-After`, in seconds. client-go sleeps for that whole time, without a cap, and
/// would sleep through a raised limit or a reset breaker.
const RETRY_AFTER_MAX: u32 = 60;

pub(crate) fn too_many_requests(stage: Stage, message: String, rejection: &Rejection) -> Refusal {
    Refusal::too_many_requests(stage, message, Some(whole_seconds(rejection.retry_after)))
}

/// Rounded up, since coming back early is in vain; at least one, since zero sends no header and
/// clients then do not come back at all.
fn whole_seconds(wait: Duration) -> u32 {
    let seconds = wait.as_secs() + u64::from(wait.subsec_nanos() > 0);
    u32::try_from(seconds)
        .unwrap_or(RETRY_AFTER_MAX)
        .clamp(1, RETRY_AFTER_MAX)
}
