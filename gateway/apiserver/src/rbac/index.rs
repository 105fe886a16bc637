//! The stored roles and bindings as an RBAC [`Policy`]; immutable once built.
//!
//! Aggregated cluster roles are expanded here, because no controller writes the union into their
//! `rules`.

use std::collections::BTreeMap;

use sluice_core::identity::UserInfo;
use sluice_objects::rbac::{Binding, Grant, Policy, Role, RoleRef, Rule};

use super::{Attributes, Decision};

/// How deep aggregated roles are followed: an aggregated role may select aggregated ones, and a
/// circle of them must end somewhere. Kubernetes' own roles are two deep.
const AGGREGATION_DEPTH_MAX: usize = 4;

/// The objects an index is built from, by (namespace, name); the namespace is empty for those of
/// the whole cluster.
#[derive(Debug, Default)]
pub(crate) struct Objects {
    pub(crate) roles: BTreeMap<(String, String), Role>,
    pub(crate) bindings: BTreeMap<(String, String), Binding>,
}

/// Every binding, compiled.
#[derive(Debug, Default)]
pub(crate) struct Index(Policy);

impl Index {
    /// Compiles the objects.
    pub(crate) fn compile(objects: &Objects) -> Index {
        let mut policy = Policy::default();
        for (key, stored) in &objects.roles {
            let mut role = stored.clone();
            if key.0.is_empty() {
                aggregate(objects, &key.1, stored, &mut role.rules, 0);
            }
            (role.metadata.namespace, role.metadata.name) = key.clone();
            policy.put_role(role);
        }
        for (key, stored) in &objects.bindings {
            let mut binding = stored.clone();
            (binding.metadata.namespace, binding.metadata.name) = key.clone();
            policy.put_binding(binding);
        }
        Index(policy)
    }

    /// The rules that a reference in a binding of `namespace` gives.
    pub(crate) fn rules_of(&self, reference: &RoleRef, namespace: &str) -> Option<Vec<Rule>> {
        let role = self.0.role(reference, namespace)?;
        Some(rules_in(role, namespace).collect())
    }

    /// Whether any rule of the user covers the request.
    pub(crate) fn decide(&self, user: &UserInfo, asked: &Attributes<'_>) -> Decision {
        let grant = self.0.allowing(user, asked).next();
        grant.map_or_else(Decision::default, |grant| Decision {
            allowed: true,
            reason: reason(&grant),
        })
    }

    /// Every rule the user has in a namespace (or, without one, in the whole cluster).
    pub(crate) fn rules_for(&self, user: &UserInfo, namespace: &str) -> Vec<Rule> {
        let grants = self.0.grants(user, namespace);
        grants
            .flat_map(|it| rules_in(it.role, &it.binding.metadata.namespace))
            .collect()
    }
}

/// A binding in a namespace gives no right to paths.
fn rules_in<'a>(role: &'a Role, namespace: &'a str) -> impl Iterator<Item = Rule> + use<'a> {
    let rules = role.rules.iter();
    rules
        .filter(|it| namespace.is_empty() || it.is_for_resources())
        .cloned()
}

/// In a kube-apiserver's words.
fn reason(grant: &Grant<'_>) -> String {
    let (meta, role, subject) = (
        &grant.binding.metadata,
        &grant.binding.role_ref,
        grant.subject,
    );
    let binding = match meta.namespace.as_str() {
        "" => format!("ClusterRoleBinding \"{}\"", meta.name),
        namespace => format!("RoleBinding \"{}/{namespace}\"", meta.name),
    };
    let name = match (subject.kind.as_str(), subject.namespace.as_str()) {
        ("ServiceAccount", "") => format!("{}/{}", subject.name, meta.namespace),
        ("ServiceAccount", namespace) => format!("{}/{namespace}", subject.name),
        _ => subject.name.clone(),
    };
    format!(
        "RBAC: allowed by {binding} of {} \"{}\" to {} \"{name}\"",
        role.kind, role.name, subject.kind
    )
}

/// Adds the rules of the cluster roles an aggregated one selects.
fn aggregate(objects: &Objects, name: &str, role: &Role, rules: &mut Vec<Rule>, depth: usize) {
    let Some(aggregation) = &role.aggregation_rule else {
        return;
    };
    if depth == AGGREGATION_DEPTH_MAX {
        return;
    }
    let cluster_roles = objects
        .roles
        .iter()
        .filter(|((namespace, _), _)| namespace.is_empty());
    for ((_, other_name), other) in cluster_roles {
        if other_name == name {
            continue;
        }
        let selected = aggregation
            .cluster_role_selectors
            .iter()
            .any(|selector| selector.matches(&other.metadata.labels));
        if selected {
            for rule in &other.rules {
                if !rules.contains(rule) {
                    rules.push(rule.clone());
                }
            }
            aggregate(objects, other_name, other, rules, depth + 1);
        }
    }
}
