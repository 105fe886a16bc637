//! Groups the served kinds for discovery, and adds the review kinds, which are not stored.

use std::cmp::Ordering;

use crate::resource::{ResourceKind, Scope, Table, VERBS};
use crate::reviews::Review;
use crate::storage::is_namespace;

/// A group with its versions, the preferred one first.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) name: String,
    pub(super) versions: Vec<GroupVersion>,
}

#[derive(Debug)]
pub(super) struct GroupVersion {
    pub(super) version: String,
    pub(super) resources: Vec<Resource>,
}

/// A resource's discovery entry.
#[derive(Debug, Default)]
pub(super) struct Resource {
    pub(super) plural: String,
    pub(super) singular: String,
    pub(super) kind: String,
    pub(super) is_namespaced: bool,
    pub(super) verbs: Vec<&'static str>,
    pub(super) short_names: Vec<String>,
    pub(super) categories: Vec<String>,
    pub(super) subresources: Vec<Subresource>,
}

/// A subresource's discovery entry.
#[derive(Debug)]
pub(super) struct Subresource {
    pub(super) name: &'static str,
    /// The kind of its body, or `None` if that is the parent's kind.
    pub(super) response_kind: Option<GroupVersionKind>,
    pub(super) verbs: &'static [&'static str],
}

/// The full name of a kind.
#[derive(Clone, Copy, Debug)]
pub(super) struct GroupVersionKind {
    pub(super) group: &'static str,
    pub(super) version: &'static str,
    pub(super) kind: &'static str,
}

const READ_WRITE: &[&str] = &["get", "patch", "update"];

/// All groups: built-in groups before custom ones, each sorted by name, so the core group is first.
pub(super) fn groups(table: &Table) -> Vec<Group> {
    let mut groups: Vec<Group> = Vec::new();
    for kind in table.kinds() {
        push(&mut groups, &kind.group, &kind.version, resource(kind));
    }
    for review in Review::ALL {
        let entry = Resource {
            plural: review.plural(),
            singular: review.kind().to_ascii_lowercase(),
            kind: review.kind().to_owned(),
            is_namespaced: review == Review::LocalAccess,
            verbs: vec!["create"],
            ..Resource::default()
        };
        push(&mut groups, review.group(), "v1", entry);
    }
    for group in &mut groups {
        group
            .versions
            .sort_by(|a, b| by_priority(&a.version, &b.version));
        for version in &mut group.versions {
            version.resources.sort_by(|a, b| a.plural.cmp(&b.plural));
        }
    }
    let is_custom = |name: &str| {
        let mut of_group = table.kinds().iter().filter(|kind| kind.group == name);
        of_group.any(|kind| kind.is_custom)
    };
    groups.sort_by_cached_key(|group| (is_custom(&group.name), group.name.clone()));
    groups
}

fn push(groups: &mut Vec<Group>, group: &str, version: &str, resource: Resource) {
    let group = match groups.iter_mut().find(|known| known.name == group) {
        Some(known) => known,
        None => groups.push_mut(Group {
            name: group.to_owned(),
            versions: Vec::new(),
        }),
    };
    match group.versions.iter_mut().find(|v| v.version == version) {
        Some(known) => known.resources.push(resource),
        None => group.versions.push(GroupVersion {
            version: version.to_owned(),
            resources: vec![resource],
        }),
    }
}

fn resource(kind: &ResourceKind) -> Resource {
    let mut subresources = Vec::new();
    if is_namespace(kind) {
        subresources.push(Subresource {
            name: "finalize",
            response_kind: None,
            verbs: &["update"],
        });
    }
    if kind.scale.is_some() {
        subresources.push(Subresource {
            name: "scale",
            response_kind: Some(GroupVersionKind {
                group: "autoscaling",
                version: "v1",
                kind: "Scale",
            }),
            verbs: READ_WRITE,
        });
    }
    if kind.has_status {
        subresources.push(Subresource {
            name: "status",
            response_kind: None,
            verbs: READ_WRITE,
        });
    }
    Resource {
        plural: kind.plural.clone(),
        singular: kind.singular.clone(),
        kind: kind.kind.clone(),
        is_namespaced: kind.scope == Scope::Namespaced,
        verbs: VERBS.to_vec(),
        short_names: kind.short_names.clone(),
        categories: kind.categories.clone(),
        subresources,
    }
}

/// Kubernetes version priority: GA, then beta, then alpha, each with higher numbers first. Other
/// names come last, in alphabetical order.
pub(super) fn by_priority(a: &str, b: &str) -> Ordering {
    match (rank(a), rank(b)) {
        (Some(a), Some(b)) => b.cmp(&a),
        (Some(_), None) => Ordering::Less,
        (None, Some(_)) => Ordering::Greater,
        (None, None) => a.cmp(b),
    }
}

/// Returns (stability, major, minor). Stability is 2 for GA, 1 for beta and 0 for alpha.
fn rank(version: &str) -> Option<(u8, u64, u64)> {
    let rest = version.strip_prefix('v')?;
    if let Some((major, minor)) = rest.split_once("beta") {
        Some((1, major.parse().ok()?, minor.parse().ok()?))
    } else if let Some((major, minor)) = rest.split_once("alpha") {
        Some((0, major.parse().ok()?, minor.parse().ok()?))
    } else {
        Some((2, rest.parse().ok()?, 0))
    }
}
