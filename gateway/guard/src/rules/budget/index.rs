//! Finds the PodDisruptionBudgets of a pod without looking at all of them.
//!
//! A budget is filed under one label that its selector requires, the rarest so far. A lookup then
//! costs one probe per label of the pod. The index follows the feed's changes.

use std::collections::HashMap;
use std::sync::Arc;

use serde_json::Value;
use sluice_core::json;
use sluice_objects::LabelSelector;

use crate::rules::object::{Labelled as _, items, number, text, uid};
use crate::rules::snapshot::Snapshot;

/// The bucket of selectors that require no particular label value.
const UNINDEXED: &str = "";

pub(super) struct Budget {
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) selector_text: String,
    selector: LabelSelector,
    /// `key=value` of each bucket that holds it.
    buckets: Vec<String>,
    pub(super) is_observed: bool,
    /// The disruption controller cannot compute its status, as for pods without a scalable owner.
    pub(super) has_failed: bool,
    pub(super) allowed: i64,
    pub(super) current_healthy: i64,
    pub(super) desired_healthy: i64,
    /// Pods whose eviction the apiserver has granted.
    pub(super) evicted: Vec<String>,
}

#[derive(Default)]
struct Namespace {
    by_name: HashMap<String, Arc<Budget>>,
    by_label: HashMap<String, Vec<Arc<Budget>>>,
}

#[derive(Default)]
pub(in crate::rules) struct BudgetIndex {
    revision: Option<u64>,
    namespaces: HashMap<String, Namespace>,
}

impl BudgetIndex {
    pub(super) fn follow(&mut self, snapshot: &dyn Snapshot) {
        let revision = snapshot.revision();
        if self.revision == Some(revision) {
            return;
        }
        let known = self.revision.filter(|it| *it < revision);
        let changed = known.and_then(|it| snapshot.changed_since(it));
        let changed = changed.unwrap_or_else(|| {
            self.namespaces.clear();
            let mut all = Vec::new();
            snapshot.each(&mut |it| all.push((it.namespace().to_owned(), it.name().to_owned())));
            all
        });
        for (namespace, name) in changed {
            self.remove(&namespace, &name);
            let text = snapshot.json(&namespace, &name);
            if let Some(Ok(object)) = text.as_deref().map(json::read) {
                self.insert(&object);
            }
        }
        self.revision = Some(revision);
    }

    pub(super) fn insert(&mut self, object: &Value) {
        // A budget without a selector covers no pod, while an empty selector covers all.
        let Some(written) = object.pointer("/spec/selector").filter(|it| it.is_object()) else {
            return;
        };
        let (selector_text, choices) = requirements(written);
        let Ok(selector) = LabelSelector::parse(&selector_text) else {
            return;
        };
        let namespace = self.namespaces.entry(object.namespace().to_owned());
        let namespace = namespace.or_default();
        let size = |label: &String| namespace.by_label.get(label).map_or(0, Vec::len);
        let rarest = choices
            .into_iter()
            .min_by_key(|it| it.iter().map(size).sum::<usize>());
        let status = |field: &str| number(object, field).unwrap_or(0);
        let evicted = object
            .pointer("/status/disruptedPods")
            .and_then(Value::as_object);
        let budget = Arc::new(Budget {
            name: object.name().to_owned(),
            uid: uid(object).to_owned(),
            selector_text,
            selector,
            buckets: rarest.unwrap_or_else(|| vec![UNINDEXED.to_owned()]),
            is_observed: status("/status/observedGeneration") >= status("/metadata/generation"),
            has_failed: items(object, "/status/conditions")
                .iter()
                .any(|it| text(it, "/reason") == "SyncFailed"),
            allowed: status("/status/disruptionsAllowed"),
            current_healthy: status("/status/currentHealthy"),
            desired_healthy: status("/status/desiredHealthy"),
            evicted: evicted
                .into_iter()
                .flat_map(|it| it.keys().cloned())
                .collect(),
        });
        for label in &budget.buckets {
            let bucket = namespace.by_label.entry(label.clone()).or_default();
            bucket.push(Arc::clone(&budget));
        }
        namespace.by_name.insert(budget.name.clone(), budget);
    }

    fn remove(&mut self, namespace: &str, name: &str) {
        let Some(budgets) = self.namespaces.get_mut(namespace) else {
            return;
        };
        let Some(budget) = budgets.by_name.remove(name) else {
            return;
        };
        for label in &budget.buckets {
            if let Some(bucket) = budgets.by_label.get_mut(label) {
                bucket.retain(|it| !Arc::ptr_eq(it, &budget));
                if bucket.is_empty() {
                    budgets.by_label.remove(label);
                }
            }
        }
        if budgets.by_name.is_empty() {
            self.namespaces.remove(namespace);
        }
    }

    pub(super) fn covering(&self, pod: &Value) -> Vec<Arc<Budget>> {
        let Some(budgets) = self.namespaces.get(pod.namespace()) else {
            return Vec::new();
        };
        let labels = pairs(pod.pointer("/metadata/labels")).chain([UNINDEXED.to_owned()]);
        let candidates = labels.filter_map(|it| budgets.by_label.get(&it)).flatten();
        let covering = candidates.filter(|budget| budget.selector.select(|key| pod.label(key)));
        covering.cloned().collect()
    }
}

/// A map of labels as `key=value`.
fn pairs(labels: Option<&Value>) -> impl Iterator<Item = String> {
    let labels = labels.and_then(Value::as_object).into_iter().flatten();
    labels.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()))
}

/// The selector in query syntax, and its sets of labels of which a matching pod must have one.
fn requirements(selector: &Value) -> (String, Vec<Vec<String>>) {
    let mut parts: Vec<String> = pairs(selector.get("matchLabels")).collect();
    let mut choices: Vec<Vec<String>> = parts.iter().map(|it| vec![it.clone()]).collect();
    for expression in items(selector, "/matchExpressions") {
        let key = text(expression, "/key");
        let mut values = sluice_kube::fields::strings(expression, "/values");
        values.sort_unstable();
        values.dedup();
        parts.push(match text(expression, "/operator") {
            "In" => {
                choices.push(values.iter().map(|it| format!("{key}={it}")).collect());
                format!("{key} in ({})", values.join(","))
            }
            "NotIn" => format!("{key} notin ({})", values.join(",")),
            "DoesNotExist" => format!("!{key}"),
            _ => key.to_owned(),
        });
    }
    (parts.join(","), choices)
}
