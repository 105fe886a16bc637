//! The result of an update, computed without the server. Defaults and mutations are missing, and a
//! list is replaced where the server would merge it by key.

use serde_json::Value;

use super::body::APPLY;
use super::estimate;
use crate::rules::{items, text};

/// Each operation of a JSON patch can move a whole array. Controllers send a few.
const OPERATIONS_MAX: usize = 100;

/// Bounds how deep the operations can nest their values.
const SEGMENTS_MAX: usize = 32;

/// `None` if the body does not apply to the object, or only the server can apply it.
pub(super) fn result(media_type: &str, body: Value, old: &Value, manager: &str) -> Option<Value> {
    match media_type {
        "application/json-patch+json" => patched(old, body),
        "application/merge-patch+json" => Some(merged(old.clone(), &body)),
        APPLY => Some(merged(without_applied(old, manager), &body)),
        _ => estimate::result(media_type, body, old),
    }
}

fn merged(mut object: Value, patch: &Value) -> Value {
    json_patch::merge(&mut object, patch);
    object
}

fn patched(old: &Value, body: Value) -> Option<Value> {
    // `copy` and `move` can grow an object far beyond the size or depth of the patch.
    let is_bounded = |operation: &Value| {
        !matches!(text(operation, "/op"), "copy" | "move")
            && text(operation, "/path").matches('/').count() <= SEGMENTS_MAX
    };
    let operations = body.as_array()?;
    if operations.len() > OPERATIONS_MAX || !operations.iter().all(is_bounded) {
        return None;
    }
    let patch: json_patch::Patch = serde_json::from_value(body).ok()?;
    let mut new = old.clone();
    json_patch::patch(&mut new, &patch).ok()?;
    Some(new)
}

/// An apply drops what its manager applied before, unless another manager has it too.
fn without_applied(old: &Value, manager: &str) -> Value {
    let is_own =
        |entry: &&Value| text(entry, "/manager") == manager && text(entry, "/operation") == "Apply";
    let (own, others): (Vec<_>, Vec<_>) = items(old, "/metadata/managedFields")
        .iter()
        .partition(is_own);
    let mut new = old.clone();
    let others = members(&others, "fieldsV1");
    for fields in members(&own, "fieldsV1") {
        remove_fields(&mut new, fields, &others);
    }
    new
}

fn members<'a>(maps: &[&'a Value], key: &str) -> Vec<&'a Value> {
    maps.iter().filter_map(|map| map.get(key)).collect()
}

fn remove_fields(object: &mut Value, fields: &Value, others: &[&Value]) {
    let Some(object) = object.as_object_mut() else {
        return;
    };
    object.retain(|name, value| {
        let key = format!("f:{name}");
        let Some(fields) = fields.get(&key) else {
            return true;
        };
        let others = members(others, &key);
        remove_fields(value, fields, &others);
        let has_parts = fields.as_object().is_some_and(|parts| !parts.is_empty());
        (value.is_object() && has_parts) || !others.is_empty()
    });
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_apply_drops_only_the_labels_that_its_manager_alone_has() {
        let entry = |manager: &str, labels: Value| {
            let fields = json!({"f:metadata": {"f:labels": labels}});
            json!({"manager": manager, "operation": "Apply", "fieldsV1": fields})
        };
        let entries = [
            entry("git", json!({"f:own": {}, "f:both": {}})),
            entry("person", json!({"f:both": {}, "f:other": {}})),
        ];
        let labels = json!({"own": "", "both": "", "other": ""});
        let old = json!({"metadata": {"labels": labels, "managedFields": entries}});
        let body = json!({"metadata": {"labels": {"new": ""}}});
        let new = result(APPLY, body, &old, "git").unwrap();
        let expected = json!({"both": "", "other": "", "new": ""});
        assert_eq!(new.pointer("/metadata/labels"), Some(&expected));
    }

    #[test]
    fn a_json_patch_is_applied_unless_it_fails_or_is_unbounded() {
        let old = json!({"a": 1});
        let apply = |body| result("application/json-patch+json", body, &old, "");
        assert_eq!(
            apply(json!([{"op": "remove", "path": "/a"}])),
            Some(json!({}))
        );
        let add = json!({"op": "add", "path": "/b", "value": 1});
        for body in [
            json!([{"op": "remove", "path": "/b"}]),
            json!([{"op": "copy", "from": "", "path": "/b"}]),
            vec![add; OPERATIONS_MAX + 1].into(),
        ] {
            assert_eq!(apply(body), None);
        }
    }
}
