//! Reads what the bin needs from a client's request.

use cbor4ii::core::{Value as Cbor, dec::Decode as _, utils::SliceReader};
use http::HeaderMap;
use http::header::CONTENT_TYPE;
use serde_json::Value;
use sluice_core::request::{RequestInfo, Verb};
use sluice_objects::protobuf::{self, TypeMeta};

use crate::object::{NAMESPACES, Resource};
use crate::reader::Selection;
use crate::target::DeletionTarget;

/// Real DeleteOptions take a few hundred bytes. A tree of this size needs no share of the budget.
const OPTIONS_BYTES_MAX: usize = 16 << 10;

/// Empty for a collection, even if its field selector names one object.
pub(super) fn name(info: &RequestInfo) -> &str {
    match info.verb() {
        Verb::DeleteCollection => "",
        _ => info.name(),
    }
}

pub(super) fn target(info: &RequestInfo) -> DeletionTarget {
    let resource = Resource::new(info.group(), info.version(), info.resource());
    let namespace = match resource.id() {
        NAMESPACES => "",
        _ => info.namespace(),
    };
    let parameter = |key| info.query_value(key).unwrap_or_default().into_owned();
    // With a limit, the apiserver deletes one page. A shard's page is another than ours.
    let limit = info
        .limit()
        .filter(|_| parameter("shardSelector").is_empty());
    let selection = Selection {
        labels: parameter("labelSelector"),
        fields: parameter("fieldSelector"),
        continue_token: info.continue_token().to_owned(),
        limit: limit.and_then(|it| it.get().try_into().ok()),
    };
    DeletionTarget {
        resource,
        namespace: namespace.to_owned(),
        name: name(info).to_owned(),
        selection: match info.verb() {
            Verb::DeleteCollection => selection,
            _ => Selection::default(),
        },
    }
}

/// As in kube-apiserver, a body replaces the options in the query. Options that cannot be read
/// count as a real deletion.
pub(super) fn is_dry_run(info: &RequestInfo, headers: &HeaderMap, body: &[u8]) -> bool {
    if body.is_empty() {
        return info.query_value("dryRun").is_some_and(|it| it == "All");
    }
    if body.len() > OPTIONS_BYTES_MAX {
        return false;
    }
    let media_type = headers.get(CONTENT_TYPE).map(|it| it.as_bytes());
    if media_type.is_some_and(|name| name.starts_with(b"application/cbor")) {
        return is_dry_run_in_cbor(body);
    }
    let options = if media_type.is_some_and(|it| it.starts_with(protobuf::MEDIA_TYPE.as_bytes())) {
        let expected = TypeMeta {
            api_version: "v1",
            kind: "DeleteOptions",
        };
        protobuf::decode(body, expected).ok().map(Value::from)
    } else {
        sluice_core::json::read(body).ok()
    };
    options.is_some_and(|it| it.pointer("/dryRun/0").is_some_and(|it| it == "All"))
}

/// Kubernetes writes strings as bytes, and also reads them as text. It rejects duplicate keys.
fn is_dry_run_in_cbor(body: &[u8]) -> bool {
    let is_string = |value: &Cbor, text: &str| {
        *value == Cbor::Bytes(text.into()) || *value == Cbor::Text(text.into())
    };
    // The tag for self-described CBOR is optional.
    let mut reader = SliceReader::new(body.strip_prefix(b"\xd9\xd9\xf7").unwrap_or(body));
    let Ok(Cbor::Map(fields)) = Cbor::decode(&mut reader) else {
        return false;
    };
    let field = fields.iter().find(|(key, _)| is_string(key, "dryRun"));
    matches!(field, Some((_, Cbor::Array(modes))) if modes.iter().any(|mode| is_string(mode, "All")))
}

/// The message of kube-apiserver for a caller without permission.
pub(super) fn forbidden(info: &RequestInfo, user: &str) -> String {
    let (verb, group, resource) = (info.verb_name(), info.group(), info.resource());
    let mut subject = [resource, group].join(".").trim_end_matches('.').to_owned();
    if !info.name().is_empty() {
        subject += &format!(" {:?}", info.name());
    }
    let place = match info.namespace() {
        "" => "at the cluster scope".to_owned(),
        namespace => format!("in the namespace {namespace:?}"),
    };
    format!(
        "{subject} is forbidden: User {user:?} cannot {verb} resource {resource:?} in API group {group:?} {place}"
    )
}
