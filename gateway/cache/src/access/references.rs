//! The Secrets and ConfigMaps that a pod lets its node read, from the pod's protobuf.
//!
//! This is a subset of the Node authorizer's rule, with only the fields that cannot change. Ephemeral
//! containers, the Secrets of storage drivers and those of persistent volumes are left out.

use sluice_objects::protobuf::wire;

/// Field numbers, from the pod down to a string.
type FieldPath = &'static [u64];

const NODE_NAME: FieldPath = &[2, 10];
const ANNOTATION_KEYS: FieldPath = &[1, 12, 1];

/// A node creates such pods itself, so they grant nothing.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

const SECRETS: &[FieldPath] = &[
    &[2, 1, 2, 6, 1],           // volumes.secret
    &[2, 1, 2, 26, 1, 1, 1, 1], // volumes.projected.sources.secret
    &[2, 15, 1],                // imagePullSecrets
    &[2, 2, 7, 3, 4, 1, 1],     // containers.env.valueFrom.secretKeyRef
    &[2, 2, 19, 3, 1, 1],       // containers.envFrom.secretRef
    &[2, 20, 7, 3, 4, 1, 1],    // initContainers.env.valueFrom.secretKeyRef
    &[2, 20, 19, 3, 1, 1],      // initContainers.envFrom.secretRef
];

const CONFIG_MAPS: &[FieldPath] = &[
    &[2, 1, 2, 19, 1, 1],       // volumes.configMap
    &[2, 1, 2, 26, 1, 3, 1, 1], // volumes.projected.sources.configMap
    &[2, 2, 7, 3, 3, 1, 1],     // containers.env.valueFrom.configMapKeyRef
    &[2, 2, 19, 2, 1, 1],       // containers.envFrom.configMapRef
    &[2, 20, 7, 3, 3, 1, 1],    // initContainers.env.valueFrom.configMapKeyRef
    &[2, 20, 19, 2, 1, 1],      // initContainers.envFrom.configMapRef
];

/// Whether `pod` lets `node` read the object of this name in the pod's own namespace.
pub(super) fn grants(pod: &[u8], node: &str, resource: &str, name: &str) -> bool {
    let paths = match resource {
        "secrets" => SECRETS,
        "configmaps" => CONFIG_MAPS,
        _ => return false,
    };
    let has = |path: FieldPath, text: &str| {
        wire::any(pod, path, &|found| Ok(found == text.as_bytes())).ok()
    };
    !name.is_empty()
        && has(ANNOTATION_KEYS, MIRROR_ANNOTATION) == Some(false)
        && paths.iter().any(|path| has(path, name) == Some(true))
        && has(NODE_NAME, node) == Some(true)
}
