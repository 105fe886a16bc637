//! Decides which problems `status --wait` goes past, so that a script can restart replicas in turn.
//!
//! It uses only routes that earlier releases have too, since those run during an upgrade.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::Value;
use sluice_admin_api::status::{Cause, Health, Line, latch_prefix};
use sluice_core::client_names::{NODES, covers};
use sluice_core::identity::ANONYMOUS;
use sluice_core::runtime::clock;
use sluice_kube::fields::{items, text};
use sluice_observe::profile::LIST_LIMIT_MAX;

use crate::fleet::Fleet;

/// Errors have passed after this long without a new one. Kubelets renew their Leases this often.
const QUIET_FOR: Duration = Duration::from_secs(10);

/// What one wait has seen so far.
pub(super) struct Roll {
    quiet_for: Duration,
    /// The gateways' own errors at the last check, by their description.
    errors: Option<BTreeMap<String, u64>>,
    quiet_since: Instant,
}

impl Roll {
    /// A short wait is content with a shorter time without errors.
    pub(super) fn new(wait: Duration) -> Self {
        Roll {
            quiet_for: QUIET_FOR.min(wait / 2),
            errors: None,
            quiet_since: clock::now(),
        }
    }

    /// Turns the problems into notes that say nothing about a restart.
    pub(super) async fn excuse(&mut self, fleet: &Fleet, health: &mut Health) {
        if !health.needs_attention {
            return;
        }
        let (errors, guards) = tokio::join!(
            fleet.read("/admin/v1/errors"),
            fleet.read("/admin/v1/guards")
        );
        let have_passed = errors.is_ok_and(|errors| self.have_passed(&errors, clock::now()));
        let latches = latches(&guards.unwrap_or_default());
        let mut lines = health.sections.iter().flat_map(|section| &section.lines);
        let is_bypassed = lines.any(|line| line.cause == Some(Cause::Bypass));
        let precedes_swap = is_bypassed && Box::pin(has_had_no_balancer(fleet)).await;
        health.excuse(|line: &Line| match line.cause {
            Some(Cause::Trip | Cause::GlobalLimits | Cause::ObservedWriter) => true,
            Some(Cause::RecentErrors) => have_passed,
            Some(Cause::Bypass) => precedes_swap,
            None => latches.iter().any(|prefix| line.text.starts_with(prefix)),
        });
    }

    /// A count also falls as old errors leave its window, so only a rise shows a new error.
    fn have_passed(&mut self, response: &Value, now: Instant) -> bool {
        let count = |object: &Value, name| object.get(name).and_then(Value::as_u64).unwrap_or(0);
        let mut counts = BTreeMap::from([(String::new(), count(response, "unverified"))]);
        for row in items(response, "/items") {
            if row.get("api").is_none_or(Value::is_null) {
                let key = format!("{} {}", text(row, "/cluster"), text(row, "/cause"));
                *counts.entry(key).or_default() += count(row, "count");
            }
        }
        let has_risen = self.errors.as_ref().is_none_or(|last| {
            let mut all = counts.iter();
            all.any(|(key, count)| *count > last.get(key).copied().unwrap_or(0))
        });
        self.errors = Some(counts);
        if has_risen {
            self.quiet_since = now;
        }
        !has_risen && now.saturating_duration_since(self.quiet_since) >= self.quiet_for
    }
}

/// How the line of each latched guard begins.
fn latches(guards: &Value) -> Vec<String> {
    let all = items(guards, "/items").iter();
    let latched = all.filter(|guard| guard.get("latch").is_some_and(Value::is_object));
    latched
        .map(|guard| latch_prefix(text(guard, "/cluster"), text(guard, "/name")))
        .collect()
}

/// Whether the replicas remember no node, and no anonymous client such as a balancer's health check.
async fn has_had_no_balancer(fleet: &Fleet) -> bool {
    let path = format!("/admin/v1/clients?limit={LIST_LIMIT_MAX}");
    fleet.read(&path).await.is_ok_and(|list| {
        let mut clients = items(&list, "/items")
            .iter()
            .map(|row| text(row, "/client"));
        !clients.any(|client| client == ANONYMOUS || covers(NODES, client))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn errors_have_passed_only_after_a_time_without_a_new_one() {
        let mut roll = Roll::new(Duration::from_secs(120));
        let start = clock::now();
        for (second, own, forwarded, expected) in [
            (0, 50, 0, false),
            (9, 50, 1, false),
            (10, 40, 2, true),
            (11, 41, 2, false),
            (20, 41, 2, false),
            (21, 41, 2, true),
        ] {
            let errors = json!({"items": [
                {"cluster": "c", "cause": "no response", "count": own},
                {"cluster": "c", "cause": "down", "api": "/apis/m/v1", "count": forwarded},
            ]});
            let now = start + Duration::from_secs(second);
            assert_eq!(roll.have_passed(&errors, now), expected, "{second}");
        }
    }
}
