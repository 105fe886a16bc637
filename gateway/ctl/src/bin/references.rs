//! The objects that a workload's pods refer to.

use serde_json::Value;
use sluice_kube::fields::{items, text};
use sluice_kube::{Path, Resource};

use super::batch::Key;
use super::plan::is_custom;

/// A group, a kind and its plural, in version `v1`.
type Kind = (&'static str, &'static str, &'static str);

const ACCOUNT: Kind = ("", "ServiceAccount", "serviceaccounts");
const CLAIM: Kind = ("", "PersistentVolumeClaim", "persistentvolumeclaims");
const MAP: Kind = ("", "ConfigMap", "configmaps");
const SECRET: Kind = ("", "Secret", "secrets");
const PRIORITY: Kind = ("scheduling.k8s.io", "PriorityClass", "priorityclasses");
const RUNTIME: Kind = ("node.k8s.io", "RuntimeClass", "runtimeclasses");

/// Where a pod, a workload and a CronJob have their pod's spec.
pub(super) const POD_SPECS: [&str; 3] = [
    "/spec",
    "/spec/template/spec",
    "/spec/jobTemplate/spec/template/spec",
];

/// An object that a pod names.
pub(super) struct Reference {
    pub(super) key: Key,
    plural: &'static str,
    /// Whether pods fail to start without it.
    pub(super) is_required: bool,
}

impl Reference {
    pub(super) fn path(&self) -> Path {
        let resource = Resource::new(&self.key.group, "v1", self.plural);
        resource.object(&self.key.namespace, &self.key.name)
    }
}

/// Empty for a custom resource, whose fields may mean something else.
pub(super) fn of(key: &Key, object: &Value) -> Vec<Reference> {
    let is_idle = object.pointer("/spec/replicas").and_then(Value::as_u64) == Some(0)
        || object.pointer("/spec/suspend") == Some(&Value::Bool(true));
    let mut all = Vec::new();
    let mut add = |(group, kind, plural): Kind, name: &str, is_optional: bool| {
        // Controllers put these two into every namespace.
        let is_automatic = matches!(
            (kind, name),
            ("ServiceAccount", "default") | ("ConfigMap", "kube-root-ca.crt")
        );
        let namespace = if group.is_empty() { &key.namespace } else { "" };
        all.extend((!name.is_empty()).then(|| Reference {
            key: Key::new(group, kind, namespace, name),
            plural,
            is_required: !(is_optional || is_idle || is_automatic),
        }));
    };
    let specs = POD_SPECS.iter().filter_map(|it| object.pointer(it));
    for spec in specs.filter(|it| it.get("containers").is_some() && !is_custom(&key.group)) {
        add(ACCOUNT, text(spec, "/serviceAccountName"), false);
        add(PRIORITY, text(spec, "/priorityClassName"), false);
        add(RUNTIME, text(spec, "/runtimeClassName"), false);
        for secret in items(spec, "/imagePullSecrets") {
            add(SECRET, text(secret, "/name"), true);
        }
        for holder in sources(spec) {
            for (kind, field, name) in [
                (CLAIM, "/persistentVolumeClaim", "/claimName"),
                (MAP, "/configMap", "/name"),
                (MAP, "/configMapRef", "/name"),
                (MAP, "/valueFrom/configMapKeyRef", "/name"),
                (SECRET, "/secret", "/secretName"),
                (SECRET, "/secret", "/name"),
                (SECRET, "/secretRef", "/name"),
                (SECRET, "/valueFrom/secretKeyRef", "/name"),
            ] {
                if let Some(source) = holder.pointer(field) {
                    let is_optional = source.get("optional") == Some(&Value::Bool(true));
                    add(kind, text(source, name), is_optional);
                }
            }
        }
    }
    all
}

/// A pod's volumes, the parts of its projected volumes, and its environment variables.
fn sources(spec: &Value) -> impl Iterator<Item = &Value> {
    let volumes = items(spec, "/volumes").iter();
    let projected = volumes
        .clone()
        .flat_map(|it| items(it, "/projected/sources"));
    let containers = items(spec, "/containers").iter();
    let containers = containers.chain(items(spec, "/initContainers"));
    let variables = containers.flat_map(|it| items(it, "/env").iter().chain(items(it, "/envFrom")));
    volumes.chain(projected).chain(variables)
}
