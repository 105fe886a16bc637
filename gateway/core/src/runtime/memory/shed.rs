//! Decides which requests to reject under memory pressure, and builds the error.

use super::Level;
use crate::request::{RequestInfo, Verb};
use crate::status::{Refusal, Stage};

/// The minimum `Retry-After`. Memory is freed soon after a burst, so a long delay would only
/// prolong the outage.
const RETRY_AFTER_SECONDS: u32 = 1;

/// The range of the jitter in seconds, so that clients do not retry together.
const RETRY_JITTER_SECONDS: u128 = 3;

/// For a request that is not essential.
pub(super) fn is_refused(level: Level, info: &RequestInfo) -> bool {
    match level {
        Level::Calm => false,
        Level::Tight => is_heavy(info),
        Level::Scarce | Level::Spent => true,
    }
}

/// Whether the response has no size limit, or the request is long-running.
pub(super) fn is_heavy(info: &RequestInfo) -> bool {
    let is_collection = matches!(info.verb(), Verb::List | Verb::DeleteCollection);
    // A list that selects by name returns one object.
    (is_collection && info.name().is_empty()) || info.is_long_running() || info.is_upgrade()
}

pub(super) fn refusal(level: Level, noise: u128) -> Refusal {
    let message = match level {
        Level::Calm => {
            "too many concurrent lists, watches and sessions for the gateway's available memory"
                .to_owned()
        }
        Level::Tight => {
            "the gateway's memory is tight: lists, watches and sessions are temporarily rejected"
                .to_owned()
        }
        Level::Scarce | Level::Spent => format!(
            "the gateway's memory is {}: all requests except probes, leases and those exempted \
             by rules are temporarily rejected",
            level.as_str()
        ),
    };
    let jitter = u32::try_from(noise % RETRY_JITTER_SECONDS).unwrap_or(0);
    Refusal::too_many_requests(Stage::Memory, message, Some(RETRY_AFTER_SECONDS + jitter))
}
