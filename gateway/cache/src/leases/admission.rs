//! Finds the admission webhooks and policies that could match the update of a Lease.
//!
//! It reads them from the store, which needs no permission, once that has caught up.
//! Selectors, bindings and all conditions but the guards' own are ignored, so it errs toward
//! forwarding.

use std::time::{Duration, Instant};

use sluice_core::runtime::clock;
use sluice_objects::protobuf::Fault;
use sluice_objects::protobuf::wire::{self, any};

use super::{Reason, catch_up};
use crate::barrier::Metastore;

/// How long a result is used. The apiservers also learn of a new webhook with a delay.
const VALID_FOR: Duration = Duration::from_secs(1);

/// The match condition of the guards' webhooks. A rule cannot exclude resources, so this keeps leases
/// and events out of those with a wildcard.
pub const NO_LEASES_OR_EVENTS: &str = "!(request.resource.resource == 'leases' && request.resource.group == 'coordination.k8s.io') \
    && !(request.resource.resource == 'events' && request.resource.group in ['', 'events.k8s.io'])";

/// Each resource, and the test of its field 2: a webhook, or a policy's spec.
const RESOURCES: [(&str, Matcher); 4] = [
    (
        "validatingwebhookconfigurations",
        validating_webhook_matches,
    ),
    ("mutatingwebhookconfigurations", webhook_matches),
    ("validatingadmissionpolicies", policy_matches),
    ("mutatingadmissionpolicies", policy_matches),
];

type Matcher = fn(&[u8]) -> Result<bool, Fault>;

#[derive(Default)]
struct State {
    valid_until: Option<Instant>,
    /// The store did not catch up, so that the renewals in the queue do not each wait for it.
    failed_until: Option<Instant>,
    /// The key of an object that may match.
    matching: Option<String>,
}

/// Locked during a search, so that concurrent renewals share it.
#[derive(Default)]
pub(super) struct Admission(tokio::sync::Mutex<State>);

impl Admission {
    pub(super) async fn check(&self, store: &dyn Metastore, root: &str) -> Result<(), Reason> {
        let mut state = self.0.lock().await;
        let now = clock::now();
        if state.failed_until.is_some_and(|until| now < until) {
            return Err(Reason::Store);
        }
        if state.valid_until.is_none_or(|it| it <= now) {
            let caught_up = catch_up(store).await;
            caught_up.inspect_err(|_| state.failed_until = Some(clock::now() + VALID_FOR))?;
            let matching = search(store, root).await?;
            if matching != state.matching {
                match &matching {
                    Some(key) => tracing::warn!(
                        key,
                        "node Lease renewals are forwarded: an admission rule may match them"
                    ),
                    None => tracing::info!("no admission rule matches node Lease renewals now"),
                }
            }
            state.valid_until = Some(now + VALID_FOR);
            state.matching = matching;
        }
        match state.matching {
            Some(_) => Err(Reason::Admission),
            None => Ok(()),
        }
    }
}

async fn search(store: &dyn Metastore, root: &str) -> Result<Option<String>, Reason> {
    for (resource, matcher) in RESOURCES {
        let prefix = format!("{root}/{resource}/");
        let objects = store.list(&prefix).await.ok_or(Reason::Store)?;
        if let Some(found) = objects.iter().find(|it| may_match(&it.value, matcher)) {
            return Ok(Some(String::from_utf8_lossy(&found.key).into_owned()));
        }
    }
    Ok(None)
}

/// True for an object that cannot be read, such as an encrypted one.
fn may_match(stored: &[u8], matcher: Matcher) -> bool {
    let found = wire::open(stored).and_then(|(_, object)| any(object, &[2], &matcher));
    found.unwrap_or(true)
}

fn validating_webhook_matches(webhook: &[u8]) -> Result<bool, Fault> {
    // One false condition skips a webhook.
    let excludes_leases = |expression: &[u8]| Ok(expression == NO_LEASES_OR_EVENTS.as_bytes());
    Ok(!any(webhook, &[11, 2], &excludes_leases)? && webhook_matches(webhook)?)
}

fn webhook_matches(webhook: &[u8]) -> Result<bool, Fault> {
    any(webhook, &[3], &rule_matches)
}

/// The path is `matchConstraints.resourceRules.ruleWithOperations`.
fn policy_matches(spec: &[u8]) -> Result<bool, Fault> {
    any(spec, &[2, 3, 2], &rule_matches)
}

fn rule_matches(rule: &[u8]) -> Result<bool, Fault> {
    let lists = |path: &[u64], names: &[&str]| {
        any(rule, path, &|entry| {
            Ok(names.iter().any(|it| it.as_bytes() == entry))
        })
    };
    // Kubernetes lets `leases/*` match the resource itself too.
    Ok(lists(&[1], &["*", "UPDATE"])?
        && lists(&[2, 1], &["*", "coordination.k8s.io"])?
        && lists(&[2, 3], &["*", "*/*", "leases", "leases/*"])?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_configuration_counts_as_a_match() {
        for stored in [&b"k8s:enc:kms:v2:x"[..], b"{}", b"k8s\0\x12\x02\x12\x09"] {
            assert!(may_match(stored, webhook_matches), "{stored:?}");
        }
        assert!(!may_match(b"k8s\0\x12\x00", webhook_matches));
    }
}
