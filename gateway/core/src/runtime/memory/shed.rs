//! Decides which requests to reject under memory pressure, and builds the error.

use http::StatusCode;

use super::Level;
use crate::identity::UserInfo;
use crate::priority;
use crate::request::{RequestInfo, Verb};
use crate::status::{Refusal, Stage};

/// The minimum `Retry-After`. Memory is freed soon after a burst, so a long delay would only
/// prolong the outage.
const RETRY_AFTER_SECONDS: u32 = 1;

/// The range of the jitter in seconds, so that clients do not retry together.
const RETRY_JITTER_SECONDS: u128 = 3;

/// kube-apiserver's health endpoints. Their subpaths count too.
const PROBES: [&str; 3] = ["/livez", "/readyz", "/healthz"];

/// The longest URI of an essential request: twice that of a Lease request with the longest names
/// and query options. Essential requests are never shed, so their size must be limited.
const ESSENTIAL_URI_BYTES_MAX: usize = 1024;

pub(super) fn is_refused(level: Level, info: &RequestInfo) -> bool {
    match level {
        Level::Calm => false,
        Level::Tight => needs_reservation(info),
        Level::Scarce | Level::Spent => !is_essential(info),
    }
}

/// Whether the request can use much memory and is not essential.
pub(super) fn needs_reservation(info: &RequestInfo) -> bool {
    is_heavy(info) && !is_essential(info)
}

/// Whether the response has no size limit, or the request is long-running.
fn is_heavy(info: &RequestInfo) -> bool {
    let is_collection = matches!(info.verb(), Verb::List | Verb::DeleteCollection);
    // A list that selects by name returns one object.
    (is_collection && info.name().is_empty()) || info.is_long_running() || info.is_upgrade()
}

/// Whether rejecting the request would make the gateway, a node or a leader appear dead.
fn is_essential(info: &RequestInfo) -> bool {
    if info.uri().as_str().len() > ESSENTIAL_URI_BYTES_MAX {
        return false;
    }
    if !info.is_resource() {
        let path = info.path();
        return PROBES.iter().any(|probe| {
            let rest = path.strip_prefix(probe);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        });
    }
    let is_small = matches!(
        info.verb(),
        Verb::Get | Verb::Create | Verb::Update | Verb::Patch
    );
    is_small
        && matches!(
            (info.group(), info.resource(), info.subresource()),
            ("coordination.k8s.io", "leases", "") | ("", "nodes", "status")
        )
}

/// Whether the request is essential when this user sends it: a heartbeat, or the control plane's
/// read of nodes or leases.
pub(super) fn is_essential_from(info: &RequestInfo, user: &UserInfo) -> bool {
    info.uri().as_str().len() <= ESSENTIAL_URI_BYTES_MAX
        && (priority::is_heartbeat(info, user) || priority::is_node_monitoring(info, user))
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
    let mut refusal = Refusal::new(
        Stage::Memory,
        StatusCode::TOO_MANY_REQUESTS,
        "TooManyRequests",
        message,
    );
    let jitter = u32::try_from(noise % RETRY_JITTER_SECONDS).unwrap_or(0);
    refusal.retry_after = Some(RETRY_AFTER_SECONDS + jitter);
    refusal
}
