//! Entries of Google's Cloud Audit Logs, into which GKE converts audit events.
//!
//! They have no groups, no query string and no latency.

use serde::Deserialize;

use super::document::{Annotations, Found, Logged, Stage, Status, Text, Who, text, time};
use super::skip::Skip;
use super::table::Cells;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Payload<'a> {
    #[serde(borrow)]
    service_name: Option<Text<'a>>,
    /// Such as `io.k8s.core.v1.pods.list`, or `io.k8s.get` for a path that is not a resource.
    method_name: Option<Text<'a>>,
    /// Such as `core/v1/namespaces/default/pods`.
    resource_name: Option<Text<'a>>,
    authentication_info: Option<Authentication<'a>>,
    request_metadata: Option<Caller<'a>>,
    status: Option<Status<'a>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Authentication<'a> {
    #[serde(borrow)]
    principal_email: Option<Text<'a>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Caller<'a> {
    #[serde(borrow)]
    caller_ip: Option<Text<'a>>,
    caller_supplied_user_agent: Option<Text<'a>>,
}

#[derive(Deserialize)]
pub(super) struct Operation<'a> {
    #[serde(borrow)]
    id: Option<Text<'a>>,
    #[serde(default)]
    first: bool,
    #[serde(default)]
    last: bool,
}

impl Payload<'_> {
    pub(super) fn scan(
        &self,
        operation: Option<&Operation<'_>>,
        timestamp: &str,
        found: &mut Found<'_>,
    ) {
        if self
            .service_name
            .as_deref()
            .is_some_and(|it| it != "k8s.io")
        {
            return found(Err(Skip::OtherService));
        }
        let at = match time(timestamp) {
            Ok(at) => at,
            Err(why) => return found(Err(why)),
        };
        let (kind, verb) = text(&self.method_name).rsplit_once('.').unwrap_or_default();
        let name = text(&self.resource_name).trim_start_matches('/');
        let uri = match name.strip_prefix("core/") {
            _ if kind == "io.k8s" => format!("/{name}"),
            Some(rest) => format!("/api/{rest}"),
            None => format!("/apis/{name}"),
        };
        let user = self.authentication_info.as_ref();
        let caller = self.request_metadata.as_ref();
        let is_start = operation.is_some_and(|it| it.first && !it.last);
        found(Ok(&Logged {
            id: operation.map_or("", |it| text(&it.id)),
            stage: if is_start {
                Stage::Started
            } else {
                Stage::Complete
            },
            verb,
            uri: &uri,
            has_query: false,
            user: Who {
                name: user.map_or("", |it| text(&it.principal_email)),
                ..Who::default()
            },
            impersonated: None,
            source: caller.map_or("", |it| text(&it.caller_ip)),
            agent: caller.map_or("", |it| text(&it.caller_supplied_user_agent)),
            code: http_code(self.status.as_ref().and_then(Status::code).unwrap_or(0)),
            received: at,
            at,
            annotations: &Annotations::default(),
        }));
    }
}

/// The column that marks a CSV download of the Logs Explorer, which names each field by its path.
pub(super) const METHOD_COLUMN: &str = "protoPayload.methodName";

pub(super) fn scan_row(cells: &Cells<'_, '_>, found: &mut Found<'_>) {
    let cell = |name: &str| cells(name).map(Text);
    let is_true = |name: &str| cells(name).is_some_and(|it| it.eq_ignore_ascii_case("true"));
    let code = cells("protoPayload.status.code");
    let payload = Payload {
        service_name: cell("protoPayload.serviceName"),
        method_name: cell(METHOD_COLUMN),
        resource_name: cell("protoPayload.resourceName"),
        authentication_info: Some(Authentication {
            principal_email: cell("protoPayload.authenticationInfo.principalEmail"),
        }),
        request_metadata: Some(Caller {
            caller_ip: cell("protoPayload.requestMetadata.callerIp"),
            caller_supplied_user_agent: cell(
                "protoPayload.requestMetadata.callerSuppliedUserAgent",
            ),
        }),
        status: Some(Status {
            code: code.as_deref().and_then(|it| serde_json::from_str(it).ok()),
        }),
    };
    let operation = Operation {
        id: cell("operation.id"),
        first: is_true("operation.first"),
        last: is_true("operation.last"),
    };
    payload.scan(Some(&operation), text(&cell("timestamp")), found);
}

/// The class of a gRPC status.
fn http_code(grpc: u16) -> u16 {
    match grpc {
        0 => 200,
        8 => 429,
        2 | 4 | 12..=15 => 500,
        _ => 400,
    }
}
