//! A `TokenReview`'s user, or why it has none.

use serde_json::Value;
use sluice_core::identity::{UserInfo, add_authenticated_group};

/// Go's and etcd's words for a webhook or a store that did not answer. `status.error` has no code, and
/// ordinary refusals fill it too.
const OUTAGES: [&str; 6] = [
    "connection refused",
    "context deadline exceeded",
    "etcdserver: ",
    "i/o timeout",
    "no route to host",
    "no such host",
];

/// The words by which a refusal is none; no more of its text, which may quote the token.
pub(super) fn sign_of_outage(status: &Value) -> Option<&'static str> {
    let error = status.get("error")?.as_str()?;
    OUTAGES.into_iter().find(|sign| error.contains(sign))
}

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
