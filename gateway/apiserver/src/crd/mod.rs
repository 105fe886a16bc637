//! CustomResourceDefinitions (CRDs): admission, the kinds that they define, and cleanup.
//!
//! ```text
//!   write of a CRD -------- admit: validate, default, status --> store
//!                                                                | watched by
//!   registry of kinds, columns, schemas <-- Definitions ---------+
//!                                                | marked for deletion
//!                                                +--> cleanup: instances first, then itself
//! ```
//! A CRD is established by the write that stores it, so its kind is served as soon as the client
//! gets the response. Versions differ only in `apiVersion`; conversion webhooks are rejected.
//!
//! [`schema`] prunes, applies defaults, and enforces types, required fields, enums, bounds and
//! lengths. `pattern`, `format`, `allOf`, `anyOf`, `oneOf`, `not` and CEL rules are stored and
//! published but not enforced.

mod admit;
mod cleanup;
mod definition;
pub mod schema;
mod view;

#[cfg(test)]
mod tests;

pub use definition::Definition;
pub use view::Definitions;

/// The API group of CRDs.
pub const GROUP: &str = "apiextensions.k8s.io";
/// The resource name of CRDs.
pub const PLURAL: &str = "customresourcedefinitions";
/// The finalizer that keeps a CRD until its custom resources are deleted.
pub const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
