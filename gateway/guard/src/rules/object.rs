//! The few fields that guards read from objects.

use serde_json::Value;

pub use sluice_kube::fields::text;
pub(crate) use sluice_kube::fields::{is_terminating, items};

/// The metadata that decides whether an object is protected.
pub trait Labelled {
    /// Empty for a cluster-scoped object.
    fn namespace(&self) -> &str;
    /// The name.
    fn name(&self) -> &str;
    /// The value of a label.
    fn label(&self, key: &str) -> Option<&str>;
}

impl Labelled for Value {
    fn namespace(&self) -> &str {
        text(self, "/metadata/namespace")
    }

    fn name(&self) -> &str {
        text(self, "/metadata/name")
    }

    fn label(&self, key: &str) -> Option<&str> {
        self.get("metadata")?.get("labels")?.get(key)?.as_str()
    }
}

pub(super) fn number(object: &Value, pointer: &str) -> Option<i64> {
    object.pointer(pointer)?.as_i64()
}

pub(super) fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    object.pointer("/metadata/annotations")?.get(key)?.as_str()
}

pub(crate) fn uid(object: &Value) -> &str {
    text(object, "/metadata/uid")
}

pub(super) fn replicas(object: &Value) -> Option<i64> {
    number(object, "/spec/replicas")
}

pub(super) fn owners(object: &Value) -> &[Value] {
    items(object, "/metadata/ownerReferences")
}

/// The reference to the controller that manages the object.
pub(super) fn controller(object: &Value) -> Option<&Value> {
    let is_controller = |it: &&Value| it.get("controller") == Some(&Value::Bool(true));
    owners(object).iter().find(is_controller)
}

/// The status condition of this type, if it is true.
pub(super) fn condition<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    let is_true = |it: &&Value| text(it, "/type") == name && text(it, "/status") == "True";
    items(object, "/status/conditions").iter().find(is_true)
}

/// Whether scaling this StatefulSet down deletes the claims of the removed pods.
pub(super) fn scaling_deletes_claims(object: &Value) -> bool {
    text(
        object,
        "/spec/persistentVolumeClaimRetentionPolicy/whenScaled",
    ) == "Delete"
}
