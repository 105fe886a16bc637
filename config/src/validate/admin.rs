//! Checks that `admin.tokenReview.cluster` names an `UpstreamCluster` that reviews tokens.

use crate::diagnostic::Diagnostic;
use crate::load::{RuleSet, Sourced};
use crate::process::GatewayConfig;

use super::Report;

pub(super) fn check_token_review(
    process: &Sourced<GatewayConfig>,
    rules: &RuleSet,
    errors: &mut Vec<Diagnostic>,
) {
    let admin = process.admin.as_ref();
    let Some(review) = admin.and_then(|admin| admin.token_review.as_ref()) else {
        return;
    };
    let name = review.cluster.as_str();
    let mut clusters = rules.clusters.iter();
    let (problem, help) = match clusters.find(|it| it.metadata.name.as_str() == name) {
        Some(cluster) if cluster.spec.clients.token_review.is_some() => return,
        Some(_) => (
            "does not review tokens",
            "add `tokenReview: {}` to its spec.clients",
        ),
        None => (
            "is not an UpstreamCluster",
            "name one that rulesDir defines",
        ),
    };
    let message = format!("admin.tokenReview.cluster `{name}` {problem}");
    Report::new(&process.source, errors).error(review.cluster.at, message, help);
}
