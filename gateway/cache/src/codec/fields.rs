//! The field selectors that the cache evaluates, and where their values are in each encoding.
//!
//! A selector on any other field, apart from name and namespace, is forwarded.

use sluice_objects::raw::Field;

/// Indexed. Where a kind has it, it is the first field.
pub(crate) const NODE_NAME: &str = "spec.nodeName";

const POD: &[Field] = &[
    Field::text(NODE_NAME, &[2, 10]),
    Field::text("status.phase", &[3, 1]),
    Field::text("spec.restartPolicy", &[2, 3]),
    Field::text("spec.serviceAccountName", &[2, 8]),
    Field::boolean("spec.hostNetwork", &[2, 11]),
    Field::text("spec.schedulerName", &[2, 19]),
    Field::text("status.podIP", &[3, 6]),
    Field::text("status.nominatedNodeName", &[3, 11]),
];
const NODE: &[Field] = &[Field::boolean("spec.unschedulable", &[2, 4])];
const SERVICE: &[Field] = &[
    Field::text("spec.clusterIP", &[2, 3]),
    Field::text("spec.type", &[2, 4]),
];
const SECRET: &[Field] = &[Field::text("type", &[3])];
const NAMESPACE: &[Field] = &[Field::text("status.phase", &[3, 1])];
const RESOURCE_SLICE: &[Field] = &[
    Field::text(NODE_NAME, &[2, 3]),
    Field::text("spec.driver", &[2, 1]),
];
const POD_CERTIFICATE_REQUEST: &[Field] = &[
    Field::text(NODE_NAME, &[2, 6]),
    Field::text("spec.signerName", &[2, 1]),
    Field::text("spec.podName", &[2, 2]),
];

/// Whether [`of`] has any for this resource.
pub(crate) fn has_fields(group: &str, resource: &str) -> bool {
    matches!(
        (group, resource),
        ("", "pods" | "nodes" | "services" | "secrets" | "namespaces")
            | ("resource.k8s.io", "resourceslices")
            | ("certificates.k8s.io", "podcertificaterequests")
    )
}

pub(super) fn of(api_version: &str, kind: &str) -> &'static [Field] {
    match (api_version, kind) {
        ("v1", "Pod") => POD,
        ("v1", "Node") => NODE,
        ("v1", "Service") => SERVICE,
        ("v1", "Secret") => SECRET,
        ("v1", "Namespace") => NAMESPACE,
        ("resource.k8s.io/v1", "ResourceSlice") => RESOURCE_SLICE,
        ("certificates.k8s.io/v1" | "certificates.k8s.io/v1beta1", "PodCertificateRequest") => {
            POD_CERTIFICATE_REQUEST
        }
        _ => &[],
    }
}
