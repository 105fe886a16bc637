//! The checks of the production checklist that ask a cluster. Each gives at most a warning, so that
//! a trial passes.

mod shutdown;
mod webhooks;

use super::owners::{CLAIMS, LIMITS, labelled};
use super::sessions::Connected;
use super::{Finding, Needs, subject};
use crate::direct_api::Api;

pub(super) async fn check(all: &[Connected<'_>], api: &Api, needs: &Needs) -> Vec<Finding> {
    let subject = subject(needs);
    let mut findings = Box::pin(shutdown::check(all, api, needs)).await;
    findings.extend(Box::pin(webhooks::check(api, &subject)).await);
    if needs.admission.is_some() {
        findings.extend(Box::pin(check_labels(api, &subject)).await);
    }
    findings
}

async fn check_labels(api: &Api, subject: &str) -> Option<Finding> {
    for plural in ["namespaces", CLAIMS] {
        // A list that fails is a finding of the search for deleted owners.
        let objects = labelled(api.client_with(LIMITS), "", plural).await.ok()?;
        if !objects.is_empty() {
            return None;
        }
    }
    Some(Finding::warning(
        subject,
        "no namespace or claim has the label sluice.io/critical=true, so the guards protect none",
        "kubectl label namespace NAME sluice.io/critical=true --field-manager=sluice    # and each claim in it",
    ))
}
