//! Which requests are refused when memory is short, and in which words.

use http::StatusCode;

use super::Level;
use crate::identity::UserInfo;
use crate::priority;
use crate::request::{RequestInfo, Verb};
use crate::status::{Refusal, Stage};

/// The least wait: memory is given back within moments of a burst, and clients that were told to
/// wait must not be what keeps the service down after it.
const WAIT_SECONDS: u32 = 1;

/// Over how many seconds clients are spread beyond that, so that they do not come back in step.
const WAIT_SPREAD: u128 = 3;

/// Where a kube-apiserver answers how it is, itself and below.
const PROBES: [&str; 3] = ["/livez", "/readyz", "/healthz"];

/// Of what is never refused: twice that of a lease with the longest names, and its options.
const ESSENTIAL_URI_BYTES_MAX: usize = 1024;

pub(super) fn is_refused(level: Level, info: &RequestInfo) -> bool {
    match level {
        Level::Calm => false,
        Level::Tight => needs_room(info),
        Level::Scarce | Level::Spent => !is_essential(info),
    }
}

/// Whether it may take much, and can wait.
pub(super) fn needs_room(info: &RequestInfo) -> bool {
    is_heavy(info) && !is_essential(info)
}

/// Whether its answer may be of any size, or it stays.
fn is_heavy(info: &RequestInfo) -> bool {
    let is_collection = matches!(info.verb(), Verb::List | Verb::DeleteCollection);
    // A list by its name is one object.
    (is_collection && info.name().is_empty()) || info.is_long_running() || info.is_upgrade()
}

/// Whether others would take the gateway, a node or a leader for dead without it.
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

/// Whether it is essential because of who sends it.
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
    let spread = u32::try_from(noise % WAIT_SPREAD).unwrap_or(0);
    refusal.retry_after = Some(WAIT_SECONDS + spread);
    refusal
}
