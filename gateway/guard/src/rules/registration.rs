//! The ValidatingWebhookConfiguration that sends the webhook only what the guards need.

use serde_json::{Map, Value, json};
use sluice_cache::NO_LEASES_OR_EVENTS;
use sluice_core::terms::ResourceTerm;

use super::operation::{Action, Resource};
use super::scope::{CRITICAL, KRUISE, WORKLOADS, terms};
use super::spec::Protects;
use super::table::{Guard, Guards, Rule};

/// Long enough for the search of a namespace, and well below the apiserver's request timeout.
const TIMEOUT_SECONDS: u32 = 10;

/// Admission rules, grouped by the object selector that they need.
#[derive(Default)]
struct Groups(Vec<(Value, Vec<Value>)>);

impl Groups {
    fn add(&mut self, selector: &Value, operation: &str, terms: &[ResourceTerm], suffix: &str) {
        if !self.0.iter().any(|(it, _)| it == selector) {
            self.0.push((selector.clone(), Vec::new()));
        }
        for (_, rules) in self.0.iter_mut().filter(|(it, _)| it == selector) {
            for term in terms {
                let plural = term.plural.as_deref().unwrap_or("*");
                let rule = json!({
                    "operations": [operation],
                    "apiGroups": [term.group.as_deref().unwrap_or("*")],
                    "apiVersions": ["*"],
                    "resources": [format!("{plural}{suffix}")],
                });
                if !rules.contains(&rule) {
                    rules.push(rule);
                }
            }
        }
    }

    fn add_guard(&mut self, guard: &Guard) {
        let resources = &guard.scope.resources;
        let all = json!({});
        let deletes = guard.rule.restricts(Action::Delete);
        let updates = guard.rule.restricts(Action::Update);
        for selector in selectors(guard) {
            if deletes {
                self.add(&selector, "DELETE", resources, "");
            }
            if updates || guard.scope.protects != Protects::All {
                self.add(&selector, "UPDATE", resources, "");
                // Since Kubernetes 1.38, this subresource changes labels and containers too.
                if guard.scope.has_resource(Resource::core("pods")) {
                    self.add(&selector, "UPDATE", &terms(&["pods."]), "/dynamic");
                }
            }
            if guard.scope.protects != Protects::All {
                self.add(&selector, "UPDATE", resources, "/status");
            }
        }
        // A Scale or an Eviction does not carry the labels of its object.
        if matches!(guard.rule, Rule::ExplicitReplicas(_) | Rule::Cel(_)) && updates {
            self.add(&all, "UPDATE", resources, "/scale");
        }
        if deletes && guard.scope.has_resource(Resource::core("pods")) {
            self.add(&all, "CREATE", &terms(&["pods."]), "/eviction");
        }
        // Usual owners, whose deletion must be seen for their dependents to follow.
        if deletes {
            let owners = [
                WORKLOADS,
                &["daemonsets", "jobs.batch", "cronjobs.batch", "namespaces."],
            ];
            self.add(&all, "DELETE", &terms(&owners.concat()), "");
        }
        if matches!(guard.rule, Rule::FenceBeforeDelete { checks_nodes: true }) {
            self.add(&all, "DELETE", &terms(&["nodes."]), "");
        }
        if matches!(guard.rule, Rule::CascadingDelete) {
            let definitions = terms(&["customresourcedefinitions.apiextensions.k8s.io"]);
            self.add(&all, "DELETE", &definitions, "");
            if guard.scope.has_volumes() {
                self.add(&all, "DELETE", &terms(&["persistentvolumeclaims."]), "");
            }
        }
    }
}

fn selectors(guard: &Guard) -> Vec<Value> {
    let own = match &guard.scope.protects {
        Protects::Critical => json!({"matchLabels": {CRITICAL: "true"}}),
        Protects::Labels(labels) => {
            let labels = labels
                .iter()
                .map(|(key, value)| (key.clone(), json!(value)));
            json!({"matchLabels": labels.collect::<Map<_, _>>()})
        }
        Protects::All => json!({}),
    };
    let kruise = json!({"matchExpressions": [{"key": KRUISE, "operator": "Exists"}]});
    let kruise = guard.scope.honours_kruise.then_some(kruise);
    std::iter::once(own).chain(kruise).collect()
}

impl Guards {
    /// The registration of the webhook at `url`. `ca_bundle` is PEM in base64.
    #[must_use]
    pub fn registration(&self, url: &str, ca_bundle: &str) -> Value {
        let mut groups = Groups::default();
        for guard in self.active() {
            groups.add_guard(guard);
        }
        let webhook = |(number, (selector, rules)): (usize, (Value, Vec<Value>))| {
            json!({
                "name": format!("{}.guards.sluice.io", number + 1),
                "admissionReviewVersions": ["v1"],
                "clientConfig": {"url": url, "caBundle": ca_bundle},
                "failurePolicy": "Ignore",
                "sideEffects": "NoneOnDryRun",
                "timeoutSeconds": TIMEOUT_SECONDS,
                "objectSelector": selector,
                "matchConditions": [{"name": "no-leases-or-events", "expression": NO_LEASES_OR_EVENTS}],
                "rules": rules,
            })
        };
        json!({
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": "ValidatingWebhookConfiguration",
            "metadata": {"name": "sluice-guards"},
            "webhooks": groups.0.into_iter().enumerate().map(webhook).collect::<Vec<_>>(),
        })
    }
}
