//! What the body of an update alone shows about the labels and replicas of its result.

use serde_json::Value;
use sluice_objects::protobuf;

use super::body::{APPLY, JSON};
use crate::rules::text;

/// An object with the labels and replicas that the update certainly leaves. A field that it may
/// remove is absent. Other fields can be wrong.
pub(super) fn result(media_type: &str, body: Value, old: &Value) -> Option<Value> {
    match (media_type, &body) {
        (JSON | APPLY | protobuf::MEDIA_TYPE, Value::Object(_)) => Some(body),
        ("application/json-patch+json", Value::Array(operations)) => {
            let scales = |it: &Value| text(it, "/path").starts_with("/spec/replicas");
            (keeps_labels(&body) && !operations.iter().any(scales)).then(|| old.clone())
        }
        ("application/merge-patch+json" | "application/strategic-merge-patch+json", _) => {
            let maps = [
                "",
                "/metadata",
                "/metadata/labels",
                "/metadata/annotations",
                "/spec",
            ];
            let mut new = old.clone();
            json_patch::merge(&mut new, &body);
            maps.iter()
                .filter_map(|it| body.pointer(it))
                .all(is_plain)
                .then_some(new)
        }
        _ => None,
    }
}

/// Directives of a strategic merge, such as `$patch: replace`, can drop what they do not name.
fn is_plain(map: &Value) -> bool {
    let is_plain = |key: &String| !key.starts_with('$') || key.starts_with("$setElementOrder/");
    map.as_object().is_some_and(|it| it.keys().all(is_plain))
}

/// Whether a patch, but not an apply, certainly leaves the labels as they are.
pub(super) fn keeps_labels(patch: &Value) -> bool {
    let Value::Array(operations) = patch else {
        let keeps = |it: &Value| is_plain(it) && it.get("labels").is_none();
        return is_plain(patch) && patch.get("metadata").is_none_or(keeps);
    };
    let others = [
        "/spec/",
        "/status/",
        "/metadata/annotations/",
        "/metadata/finalizers",
    ];
    operations.iter().all(|operation| {
        let verb = text(operation, "/op");
        let path = text(operation, "/path");
        matches!(verb, "add" | "replace" | "remove" | "test")
            && others.iter().any(|it| path.starts_with(it))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_patches_that_cannot_reach_labels_skip_the_read() {
        for patch in [
            json!({"status": {"$setElementOrder/conditions": [], "phase": "Running"}}),
            json!({"metadata": {"uid": "1", "annotations": {"labels": "x"}}}),
            json!([{"op": "replace", "path": "/spec/unschedulable", "value": true}]),
        ] {
            assert!(keeps_labels(&patch), "{patch}");
        }
        for patch in [
            json!({"metadata": {"labels": {"a": null}}}),
            json!({"metadata": null}),
            json!({"metadata": {"$patch": "replace", "name": "a"}}),
            json!({"$retainKeys": ["spec"]}),
            json!([{"op": "remove", "path": "/metadata/labels"}]),
            json!([{"op": "replace", "path": "", "value": {}}]),
            json!([{"op": "move", "from": "/metadata/labels", "path": "/spec/x"}]),
        ] {
            assert!(!keeps_labels(&patch), "{patch}");
        }
    }

    #[test]
    fn an_estimate_never_hides_a_change() {
        let old = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"replicas": 3}});
        let list = "application/json-patch+json";
        let merge = "application/strategic-merge-patch+json";
        for (media_type, body) in [
            (merge, json!({"spec": {"replicas": null}})),
            (merge, json!({"spec": {"$retainKeys": ["paused"]}})),
            (
                merge,
                json!({"metadata": {"labels": {"$patch": "replace"}}}),
            ),
            (list, json!([{"op": "remove", "path": "/spec/replicas"}])),
            (
                list,
                json!([{"op": "replace", "path": "/spec", "value": {}}]),
            ),
            (APPLY, json!({"spec": {"replicas": 3}})),
        ] {
            let new = result(media_type, body.clone(), &old).unwrap_or_default();
            let is_same = |it: &&str| new.pointer(it) == old.pointer(it);
            assert!(
                !["/metadata/labels/a", "/spec/replicas"].iter().all(is_same),
                "{body}"
            );
        }
    }
}
