//! Compares a saved object with a live one, apart from what the cluster assigns.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::Value;
use sluice_kube::fields::text;

use super::batch::Key;
use super::plan::{CLAIM, SECRET, SERVICE, VOLUME};
use super::prepare::{for_creation, remove};

/// Annotations that controllers and kubectl write.
const BOOKKEEPING: [&str; 4] = [
    "deployment.kubernetes.io/revision",
    "kubectl.kubernetes.io/last-applied-configuration",
    "pv.kubernetes.io/bind-completed",
    "pv.kubernetes.io/bound-by-controller",
];

/// One field that differs. A side that lacks it is null.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct Change {
    pub(super) field: String,
    pub(super) saved: Value,
    pub(super) live: Value,
}

impl Change {
    pub(super) fn is_metadata(&self) -> bool {
        self.field.starts_with("metadata.")
    }
}

/// The differences in labels, annotations and contents. A Secret's values are left out.
pub(super) fn changes(key: &Key, saved: &Value, live: &Value) -> Vec<Change> {
    let mut all = Vec::new();
    walk(
        "",
        &comparable(key, saved),
        &comparable(key, live),
        &mut all,
    );
    if key.group_kind() == SECRET {
        let values = all.iter_mut().flat_map(|it| [&mut it.saved, &mut it.live]);
        for value in values.filter(|it| !it.is_null()) {
            *value = "(hidden)".into();
        }
    }
    all
}

fn comparable(key: &Key, object: &Value) -> Value {
    let mut object = object.clone();
    for_creation(key, &mut object, &mut Vec::new());
    remove(&mut object, "", &["apiVersion", "kind", "status"]);
    remove(&mut object, "/metadata", &["finalizers"]);
    remove(&mut object, "/metadata/annotations", &BOOKKEEPING);
    let (pointer, assigned): (_, &[_]) = match key.group_kind() {
        SERVICE if text(&object, "/spec/clusterIP") != "None" => {
            if let Some(Value::Array(ports)) = object.pointer_mut("/spec/ports") {
                for port in ports {
                    remove(port, "", &["nodePort"]);
                }
            }
            ("/spec", &["clusterIP", "clusterIPs", "healthCheckNodePort"])
        }
        VOLUME => ("/spec/claimRef", &["uid", "resourceVersion"]),
        CLAIM => (
            "/metadata/annotations",
            &["volume.kubernetes.io/selected-node"],
        ),
        ("", "Pod") => ("/spec", &["nodeName"]),
        _ => return object,
    };
    remove(&mut object, pointer, assigned);
    object
}

fn walk(field: &str, saved: &Value, live: &Value, all: &mut Vec<Change>) {
    match (saved, live) {
        _ if saved == live => {}
        // A missing map is the same as an empty one.
        (Value::Object(_) | Value::Null, Value::Object(_) | Value::Null) => {
            let maps = [saved, live].into_iter().filter_map(Value::as_object);
            for name in BTreeSet::from_iter(maps.flat_map(|it| it.keys())) {
                let inner = match field {
                    "" => name.clone(),
                    _ => format!("{field}.{name}"),
                };
                let [saved, live] = [saved, live].map(|it| it.get(name).unwrap_or(&Value::Null));
                walk(&inner, saved, live, all);
            }
        }
        (Value::Array(saved), Value::Array(live)) if saved.len() == live.len() => {
            for (index, (saved, live)) in saved.iter().zip(live).enumerate() {
                walk(&format!("{field}[{index}]"), saved, live, all);
            }
        }
        _ => all.push(Change {
            field: field.to_owned(),
            saved: saved.clone(),
            live: live.clone(),
        }),
    }
}
