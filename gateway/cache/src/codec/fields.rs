//! The field selectors that the cache evaluates, and where their values are in each encoding.
//!
//! A selector on any other field, apart from name and namespace, is forwarded.

/// A selectable field. Its name is also its path in JSON.
#[derive(Debug)]
pub(crate) struct Field {
    pub(crate) name: &'static str,
    /// The path of protobuf field numbers.
    pub(super) numbers: &'static [u32],
    pub(super) is_boolean: bool,
}

const fn text(name: &'static str, numbers: &'static [u32]) -> Field {
    Field {
        name,
        numbers,
        is_boolean: false,
    }
}

const fn boolean(name: &'static str, numbers: &'static [u32]) -> Field {
    Field {
        is_boolean: true,
        ..text(name, numbers)
    }
}

/// Indexed. Where a kind has it, it is the first field.
pub(crate) const NODE_NAME: &str = "spec.nodeName";

const POD: &[Field] = &[
    text(NODE_NAME, &[2, 10]),
    text("status.phase", &[3, 1]),
    text("spec.restartPolicy", &[2, 3]),
    text("spec.serviceAccountName", &[2, 8]),
    boolean("spec.hostNetwork", &[2, 11]),
    text("spec.schedulerName", &[2, 19]),
    text("status.podIP", &[3, 6]),
    text("status.nominatedNodeName", &[3, 11]),
];
const NODE: &[Field] = &[boolean("spec.unschedulable", &[2, 4])];
const SERVICE: &[Field] = &[text("spec.clusterIP", &[2, 3]), text("spec.type", &[2, 4])];
const SECRET: &[Field] = &[text("type", &[3])];
const NAMESPACE: &[Field] = &[text("status.phase", &[3, 1])];
const RESOURCE_SLICE: &[Field] = &[text(NODE_NAME, &[2, 3]), text("spec.driver", &[2, 1])];

pub(super) fn of(api_version: &str, kind: &str) -> &'static [Field] {
    match (api_version, kind) {
        ("v1", "Pod") => POD,
        ("v1", "Node") => NODE,
        ("v1", "Service") => SERVICE,
        ("v1", "Secret") => SECRET,
        ("v1", "Namespace") => NAMESPACE,
        ("resource.k8s.io/v1", "ResourceSlice") => RESOURCE_SLICE,
        _ => &[],
    }
}

impl Field {
    /// The value of a field that is absent.
    pub(super) fn zero(&self) -> String {
        if self.is_boolean { "false" } else { "" }.to_owned()
    }
}
