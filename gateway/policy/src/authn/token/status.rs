//! Parses the `status` of a `TokenReview` or a `SelfSubjectReview`.

use serde_json::Value;
use sluice_core::identity::{UserInfo, add_authenticated_group};

/// What Go and etcd report when a webhook or the store has failed. Text is matched because
/// `status.error` has no code, and is also set for ordinary invalid tokens.
const OUTAGE_SYMPTOMS: [&str; 9] = [
    "connection refused",
    "context deadline exceeded",
    "etcdserver: ",
    "i/o timeout",
    "no route to host",
    "no such host",
    "an error on the server",
    "the server has received too many requests",
    "the server is currently unable to handle the request",
];

/// The phrase in `status.error` that indicates an outage, if any. The rest is not returned, because
/// it can quote the token.
pub(super) fn outage_symptom(status: &Value) -> Option<&'static str> {
    let error = status.get("error")?.as_str()?;
    OUTAGE_SYMPTOMS
        .into_iter()
        .find(|symptom| error.contains(symptom))
}

/// Parses `status.user` or `status.userInfo`. Missing fields are left empty.
pub(super) fn user(user: &Value) -> UserInfo {
    let text = |value: Option<&Value>| value.and_then(Value::as_str).unwrap_or_default().to_owned();
    let texts = |value: Option<&Value>| -> Vec<String> {
        let list = value
            .and_then(Value::as_array)
            .map(Vec::as_slice)
            .unwrap_or_default();
        list.iter()
            .filter_map(|v| v.as_str().map(str::to_owned))
            .collect()
    };
    let mut groups = texts(user.get("groups"));
    let name = text(user.get("username"));
    add_authenticated_group(&name, &mut groups);
    let extra = user
        .get("extra")
        .and_then(Value::as_object)
        .map(|map| {
            map.iter()
                .map(|(k, v)| (k.clone(), texts(Some(v))))
                .collect()
        })
        .unwrap_or_default();
    UserInfo {
        name,
        uid: text(user.get("uid")),
        groups,
        extra,
    }
}
