//! Finds the admission webhooks that the gateway's reviews would have to pass.

use serde_json::Value;
use sluice_kube::Resource;

use crate::direct_api::{Api, items, strings, text};
use crate::live::Finding;
use crate::live::service::each_object;

const KINDS: [&str; 2] = [
    "mutatingwebhookconfigurations",
    "validatingwebhookconfigurations",
];

/// The groups and plurals of the reviews that the gateway creates.
const REVIEWS: [(&str, &str); 4] = [
    ("authentication.k8s.io", "tokenreviews"),
    ("authentication.k8s.io", "selfsubjectreviews"),
    ("authorization.k8s.io", "subjectaccessreviews"),
    ("authorization.k8s.io", "selfsubjectaccessreviews"),
];

const EXEMPTION: &str = r#"matchConditions: [{name: not-reviews, expression: "!(request.resource.group in ['authentication.k8s.io', 'authorization.k8s.io'])"}]"#;

pub(super) async fn check(api: &Api, subject: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    for kind in KINDS {
        let path = Resource::new("admissionregistration.k8s.io", "v1", kind).collection("");
        let examine = |configuration: &Value| {
            let owner = text(configuration, "/metadata/name");
            let webhooks = items(configuration, "/webhooks").iter();
            for webhook in webhooks.filter(|webhook| matches_reviews(webhook)) {
                let name = text(webhook, "/name");
                let problem = format!(
                    "the webhook {name} of {kind}/{owner} matches the gateway's reviews, so it can lock clients out when it breaks"
                );
                let fix = format!("give it {EXEMPTION}");
                findings.push(Finding::warning(subject, problem, fix));
            }
        };
        if let Err(error) = each_object(api, path, examine).await {
            let problem = format!("cannot tell whether any {kind} match reviews: {error}");
            let fix = format!("give each webhook that matches all resources {EXEMPTION}");
            findings.push(Finding::warning(subject, problem, fix));
        }
    }
    findings
}

/// `failurePolicy` makes no difference, because a webhook that hangs outlasts the gateway's timeout.
/// Nor does `namespaceSelector`, because a review has no namespace.
fn matches_reviews(webhook: &Value) -> bool {
    let rules = items(webhook, "/rules");
    let is_matched = |(group, plural): &(&str, &str)| {
        rules.iter().any(|rule| covers(rule, group, plural)) && !is_exempt(webhook, group)
    };
    !needs_a_label(webhook) && REVIEWS.iter().any(is_matched)
}

fn covers(rule: &Value, group: &str, plural: &str) -> bool {
    let has = |pointer: &str, wanted: &str| {
        let mut listed = strings(rule, pointer).into_iter();
        listed.any(|entry| ["*", wanted].contains(&entry.trim_end_matches("/*")))
    };
    has("/operations", "CREATE")
        && has("/apiGroups", group)
        && has("/resources", plural)
        && text(rule, "/scope") != "Namespaced"
}

/// A review has no labels.
fn needs_a_label(webhook: &Value) -> bool {
    let labels = webhook.pointer("/objectSelector/matchLabels");
    let labels = labels.and_then(Value::as_object);
    let mut expressions = items(webhook, "/objectSelector/matchExpressions").iter();
    labels.is_some_and(|labels| !labels.is_empty())
        || expressions.any(|expression| matches!(text(expression, "/operator"), "In" | "Exists"))
}

/// The condition is not evaluated. One that names the group in a negation is taken to exclude it.
fn is_exempt(webhook: &Value, group: &str) -> bool {
    let conditions = items(webhook, "/matchConditions").iter();
    let mut expressions = conditions.map(|condition| text(condition, "/expression"));
    expressions.any(|expression| expression.contains('!') && expression.contains(group))
}
