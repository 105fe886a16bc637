//! Reads what the bin needs from a client's request.

use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, EXPECT, TRANSFER_ENCODING};
use http::{HeaderMap, Request, StatusCode};
use serde_json::Value;
use sluice_core::body::{Body, BodyError};
use sluice_core::request::{RequestInfo, Verb};
use sluice_core::status::{Refusal, Stage};
use sluice_objects::protobuf::{self, TypeMeta};

use crate::object::{NAMESPACES, Resource};
use crate::reader::Selection;
use crate::target::Target;

/// A kube-apiserver's own limits.
const BODY_BYTES_MAX: usize = 3 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Real DeleteOptions take a few hundred bytes. A tree of this size needs no share of the budget.
const OPTIONS_BYTES_MAX: usize = 16 << 10;

/// Empty for a collection, even if its field selector names one object.
pub(super) fn name(info: &RequestInfo) -> &str {
    match info.verb() {
        Verb::DeleteCollection => "",
        _ => info.name(),
    }
}

pub(super) fn target(info: &RequestInfo) -> Target {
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
    Target {
        resource,
        namespace: namespace.to_owned(),
        name: name(info).to_owned(),
        selection: match info.verb() {
            Verb::DeleteCollection => selection,
            _ => Selection::default(),
        },
    }
}

/// Reads the body, and puts it back.
pub(super) async fn buffer(request: &mut Request<Body>) -> Result<Bytes, Refusal> {
    let body = std::mem::take(request.body_mut()).collect_up_to(BODY_BYTES_MAX);
    let (code, reason, problem) = match tokio::time::timeout(BODY_TIMEOUT, body).await {
        Ok(Ok(body)) => {
            let headers = request.headers_mut();
            headers.remove(EXPECT);
            headers.remove(TRANSFER_ENCODING);
            if !body.is_empty() {
                headers.insert(CONTENT_LENGTH, body.len().into());
                *request.body_mut() = Body::from(body.clone());
            }
            return Ok(body);
        }
        Ok(Err(BodyError::Cut(_))) => (
            StatusCode::PAYLOAD_TOO_LARGE,
            "RequestEntityTooLarge",
            "is larger than 3 MiB",
        ),
        Ok(Err(_)) => (StatusCode::BAD_REQUEST, "BadRequest", "is truncated"),
        Err(_) => (
            StatusCode::REQUEST_TIMEOUT,
            "Timeout",
            "did not arrive in time",
        ),
    };
    let message = format!("the request body {problem}; the request was not executed");
    Err(Refusal::new(Stage::Request, code, reason, message))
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
