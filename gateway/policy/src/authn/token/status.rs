//! Parses the `status` of a `TokenReview` or a `SelfSubjectReview`.

use serde_json::Value;
use sluice_core::identity::{UserInfo, add_authenticated_group};
use sluice_kube::fields::{strings, text};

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
    let owned = |list: Vec<&str>| -> Vec<String> { list.into_iter().map(str::to_owned).collect() };
    let mut groups = owned(strings(user, "/groups"));
    let name = text(user, "/username").to_owned();
    add_authenticated_group(&name, &mut groups);
    let fields = user.get("extra").and_then(Value::as_object);
    let mut extra = Vec::new();
    for (key, values) in fields.into_iter().flatten() {
        extra.push((key.clone(), owned(strings(values, ""))));
    }
    UserInfo {
        name,
        uid: text(user, "/uid").to_owned(),
        groups,
        extra,
    }
}
