//! Who may do what in the Kubernetes API served from the metastore: RBAC, evaluated in process.
//!
//! Roles and bindings are objects like any other and lie in the store. [`view`] follows them in
//! revision order and publishes a compiled `index`; a decision reads that index and nothing
//! else, so it takes no lock and never waits. Everything is refused that no rule allows; members of
//! `system:masters` may do everything, whatever the rules say.
//!
//! It does not know the Node authorizer, webhooks, or any attribute of a user but name and groups.
//! Its size is that of the stored roles and bindings.

pub mod escalation;
pub mod impersonate;
mod index;
pub mod message;
pub mod view;

/// One clause of a role.
pub mod rule {
    pub use sluice_objects::rbac::Rule;
}

#[cfg(test)]
mod tests;

pub use sluice_objects::rbac::{Attributes, GROUP};
pub use view::Authorizer;

use sluice_core::identity::{MASTERS, UserInfo};

/// What the evaluator answers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// Whether some rule allows it.
    pub allowed: bool,
    /// Which binding allowed it, in a kube-apiserver's words; empty when nothing did.
    pub reason: String,
}

impl Decision {
    /// The short cut of the privileged group.
    fn of_masters(user: &UserInfo) -> Option<Decision> {
        user.is_member(MASTERS).then(|| Decision {
            allowed: true,
            reason: String::new(),
        })
    }
}
