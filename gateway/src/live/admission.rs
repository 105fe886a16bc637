//! The ValidatingAdmissionPolicy that makes the apiservers enforce the protecting label: its
//! manifest, and whether a cluster has it. The chart has a copy under another name.

use http::StatusCode;
use serde_json::Value;
use sluice_kube::{Error, Request, Resource};

use super::Finding;
use crate::direct_api::{Api, items, strings, text};

/// It spells out every default, so that an apiserver stores exactly this spec.
const POLICY: &str = include_str!("admission.yaml");

const SELECTOR: &str = "app.kubernetes.io/component=sluice-critical";

/// The policy that a cluster's guards call for.
#[derive(PartialEq)]
pub(crate) struct Policy {
    /// False if it only warns.
    pub(crate) denies: bool,
    /// The command that prints it.
    pub(crate) print: String,
}

/// The policy and its binding, as commented YAML.
pub(crate) fn manifest(denies: bool) -> String {
    let actions = if denies { "Deny" } else { "Warn, Audit" };
    format!(
        "\
{POLICY}---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: sluice-critical
  labels: {{app.kubernetes.io/part-of: sluice, app.kubernetes.io/component: sluice-critical}}
spec:
  policyName: sluice-critical
  validationActions: [{actions}]
"
    )
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Mismatch {
    #[error(
        "the admission policy is missing, so the garbage collector and other clients that bypass the gateway can delete protected namespaces, CRDs, claims and volumes"
    )]
    Missing,
    #[error("the admission policy is outdated, or was edited")]
    Outdated,
    #[error("the admission policy is outdated: it only warns, but the guards enforce")]
    OnlyWarns,
    #[error(
        "the admission policy is outdated: it denies, but the guards only observe; once it only warns, Kubernetes deletes the labelled objects whose owner or namespace was deleted"
    )]
    Denies,
}

pub(super) async fn check(api: &Api, wanted: &Policy, subject: &str) -> Option<Finding> {
    let lists = tokio::try_join!(
        list(api, "validatingadmissionpolicies"),
        list(api, "validatingadmissionpolicybindings"),
    );
    Some(match lists {
        Ok((policies, bindings)) => {
            let policies = items(&policies, "/items");
            let bindings = items(&bindings, "/items");
            let problem = compare(policies, bindings, wanted.denies)?.to_string();
            let fix = format!(
                "{} | kubectl apply -f -    # or the chart's admissionPolicy=true",
                wanted.print
            );
            Finding::warning(subject, problem, fix)
        }
        Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => Finding::warning(
            subject,
            Mismatch::Missing.to_string(),
            "upgrade to Kubernetes 1.30, or register the guards' webhook",
        ),
        Err(error) => Finding::warning(
            subject,
            format!("cannot read the admission policy: {error}"),
            "grant the permissions for guards",
        ),
    })
}

async fn list(api: &Api, plural: &str) -> Result<Value, Error> {
    let path = Resource::new("admissionregistration.k8s.io", "v1", plural).collection("");
    let request = Request::get(path).param("labelSelector", SELECTOR);
    api.client().send(request).await?.json()
}

fn current() -> Value {
    serde_saphyr::from_str(POLICY).expect("the policy is valid YAML")
}

/// A binding's `matchResources` is the operator's, and is not compared.
fn compare(policies: &[Value], bindings: &[Value], denies: bool) -> Option<Mismatch> {
    let current = current();
    let mut actions = Vec::new();
    for policy in policies {
        let binds =
            |binding: &&Value| text(binding, "/spec/policyName") == text(policy, "/metadata/name");
        for binding in bindings.iter().filter(binds) {
            if policy.get("spec") != current.get("spec") {
                return Some(Mismatch::Outdated);
            }
            actions.extend(strings(binding, "/spec/validationActions"));
        }
    }
    match (actions.contains(&"Deny"), denies) {
        _ if actions.is_empty() => Some(Mismatch::Missing),
        (false, true) => Some(Mismatch::OnlyWarns),
        (true, false) => Some(Mismatch::Denies),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_must_be_bound_current_and_in_the_mode_of_the_guards() {
        let found = |yaml: &str, denies| {
            let (policy, binding) = yaml.split_once("---\n").unwrap();
            let parse = |document: &str| [serde_saphyr::from_str::<Value>(document).unwrap()];
            compare(&parse(policy), &parse(binding), denies)
        };
        let denying = manifest(true);
        let warning = manifest(false);
        assert_eq!(found(&denying, true), None);
        assert_eq!(found(&warning, false), None);
        assert_eq!(found(&warning, true), Some(Mismatch::OnlyWarns));
        assert_eq!(found(&denying, false), Some(Mismatch::Denies));
        let narrower = denying.replace("[namespaces, ", "[");
        assert_eq!(found(&narrower, true), Some(Mismatch::Outdated));
        assert_eq!(compare(&[current()], &[], true), Some(Mismatch::Missing));
    }
}
