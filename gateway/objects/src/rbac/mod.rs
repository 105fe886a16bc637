//! The RBAC evaluator, shared by the embedded API server and the watch cache.

mod objects;
mod policy;
mod rule;

pub use objects::{Aggregation, Binding, GROUP, Meta, Role, RoleRef, Selector, Subject};
pub use policy::{Grant, Policy};
pub use rule::Rule;

/// What is asked for, in the words rules are written in. Absent parts are empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attributes<'a> {
    /// `get`, `list`, `watch`, `create`, `update`, `patch`, `delete`, `deletecollection`, or any
    /// other word; for a path the HTTP method in lower case.
    pub verb: &'a str,
    /// The API group; the core group is empty.
    pub group: &'a str,
    /// The plural resource; empty when the request is for a path.
    pub resource: &'a str,
    /// The part of the resource, as `status` or `log`.
    pub subresource: &'a str,
    /// Empty for cluster-wide requests.
    pub namespace: &'a str,
    /// The object's name; empty for create, list, watch and collections.
    pub name: &'a str,
    /// The URL path; looked at only when `resource` is empty.
    pub path: &'a str,
}

impl Attributes<'_> {
    /// Whether it is for a resource, and not for a bare path.
    #[must_use]
    pub fn is_resource(&self) -> bool {
        !self.resource.is_empty()
    }
}
