//! Events as lines of `audit.k8s.io/v1` JSON. This runs for every request, so the structs borrow from
//! the event and are serialized straight into the caller's buffer.
//!
//! The URI is written as received, except for the value of `access_token` (RFC 6750, section 2.3).
//! The only header written is the user agent.

use std::borrow::Cow;
use std::fmt::Display;
use std::net::IpAddr;
use std::time::Duration;

use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use uuid::Uuid;

use super::event::{AdminChange, Event, EventStage};
use super::response::ResponseSummary;

pub(super) fn line(out: &mut Vec<u8>, event: &Event) {
    let (uri, verb) = match (&event.info, event.raw.as_deref()) {
        (Some(info), _) => Some((info.uri().as_str(), Cow::from(info.verb_name()))),
        (None, Some((method, uri))) => Some((uri.as_str(), Cow::from(method.to_lowercase()))),
        (None, None) => None,
    }
    .unzip();
    // With `--as`, `user` is the real caller, as in kube-apiserver's audit log.
    let (user, impersonated) = match (event.user.as_deref(), event.impersonator.as_deref()) {
        (Some(target), Some(real)) => (Some(real), Some(target)),
        (user, _) => (user, None),
    };
    let resource = event.info.as_ref().filter(|info| info.is_resource());
    let response = event.response.as_deref();
    let line = Line {
        api_version: API_VERSION,
        level: LEVEL,
        stage: stage(event.stage),
        audit_id: Text(Uuid::from_u128(event.id.0)),
        request_uri: uri.map(masked),
        verb,
        object_ref: resource.map(|info| ObjectRef { info, response }),
        user: user.map(User::from).unwrap_or_default(),
        impersonated_user: impersonated.map(User::from),
        source_ips: [Some(event.source.ip()), event.proxy],
        user_agent: event.agent(),
        response_status: Status {
            code: event.code,
            response,
        },
        request_received_timestamp: MicroTime(event.received),
        stage_timestamp: MicroTime(event.received + event.took),
        annotations: Annotations(event),
    };
    append(out, &line);
}

/// Appends a change made through the admin API as one line.
pub(super) fn admin_line(out: &mut Vec<u8>, change: &AdminChange) {
    let line = Line {
        api_version: API_VERSION,
        level: LEVEL,
        stage: stage(EventStage::Complete),
        audit_id: Text(Uuid::new_v4()),
        request_uri: Some(Cow::from(&change.path)),
        verb: Some(Cow::from(&change.verb)),
        object_ref: None,
        user: User {
            username: Some(&change.user),
            groups: Some(&change.groups),
            ..User::default()
        },
        impersonated_user: None,
        source_ips: [change.source.map(|source| source.ip()), None],
        user_agent: None,
        response_status: Status {
            code: change.code,
            response: None,
        },
        request_received_timestamp: MicroTime(change.at),
        stage_timestamp: MicroTime(change.at),
        annotations: AdminAnnotations {
            target: &change.target,
            reason: &change.reason,
        },
    };
    append(out, &line);
}

fn append(out: &mut Vec<u8>, line: &impl Serialize) {
    serde_json::to_writer(&mut *out, line)
        .expect("all keys are strings, and a Vec takes any write");
    out.push(b'\n');
}

/// Kubernetes takes no token from a query, but servers behind `proxy` do.
fn masked(uri: &str) -> Cow<'_, str> {
    const KEY: &str = "access_token=";
    let Some((path, query)) = uri.split_once('?').filter(|(_, query)| query.contains(KEY)) else {
        return Cow::Borrowed(uri);
    };
    let mask = |pair| {
        if str::starts_with(pair, KEY) {
            "access_token=REDACTED"
        } else {
            pair
        }
    };
    let pairs: Vec<&str> = query.split('&').map(mask).collect();
    Cow::Owned(format!("{path}?{}", pairs.join("&")))
}

const API_VERSION: &str = "audit.k8s.io/v1";
const LEVEL: &str = "Metadata";

fn stage(stage: EventStage) -> &'static str {
    match stage {
        EventStage::Started => "ResponseStarted",
        EventStage::Complete => "ResponseComplete",
    }
}

#[derive(Serialize)]
#[serde(tag = "kind", rename = "Event", rename_all = "camelCase")]
struct Line<'a, A> {
    api_version: &'static str,
    level: &'static str,
    stage: &'static str,
    #[serde(rename = "auditID")]
    audit_id: Text<Uuid>,
    #[serde(rename = "requestURI", skip_serializing_if = "Option::is_none")]
    request_uri: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    verb: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    object_ref: Option<ObjectRef<'a>>,
    user: User<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    impersonated_user: Option<User<'a>>,
    #[serde(rename = "sourceIPs", serialize_with = "addresses")]
    source_ips: [Option<IpAddr>; 2],
    #[serde(skip_serializing_if = "Option::is_none")]
    user_agent: Option<&'a str>,
    response_status: Status<'a>,
    request_received_timestamp: MicroTime,
    stage_timestamp: MicroTime,
    annotations: A,
}

/// The `objectRef` of an audit event.
struct ObjectRef<'a> {
    info: &'a RequestInfo,
    response: Option<&'a ResponseSummary>,
}

impl Serialize for ObjectRef<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let ObjectRef { info, response } = self;
        let name = match (info.name(), response) {
            ("", Some(response)) => response.name.as_str(),
            (name, _) => name,
        };
        let fields = [
            ("resource", info.resource()),
            ("namespace", info.namespace()),
            ("name", name),
            ("apiGroup", info.group()),
            ("apiVersion", info.version()),
            ("subresource", info.subresource()),
        ];
        serializer.collect_map(fields.into_iter().filter(|(_, value)| !value.is_empty()))
    }
}

/// The default is `{}`, for a request that was not authenticated.
#[derive(Default, Serialize)]
struct User<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    username: Option<&'a str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    uid: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    groups: Option<&'a [String]>,
    #[serde(skip_serializing_if = "<[_]>::is_empty", serialize_with = "map")]
    extra: &'a [(String, Vec<String>)],
}

impl<'a> From<&'a UserInfo> for User<'a> {
    fn from(user: &'a UserInfo) -> Self {
        User {
            username: Some(&user.name),
            uid: &user.uid,
            groups: Some(&user.groups),
            extra: &user.extra,
        }
    }
}

/// The `responseStatus` of an audit event.
struct Status<'a> {
    code: u16,
    response: Option<&'a ResponseSummary>,
}

#[derive(Serialize)]
struct Empty {}

impl Serialize for Status<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Status { code, response } = *self;
        let mut status = serializer.serialize_map(None)?;
        status.serialize_entry("metadata", &Empty {})?;
        if let Some(failure) = response.filter(|_| code >= 400) {
            status.serialize_entry("status", "Failure")?;
            for (key, text) in [("message", &failure.message), ("reason", &failure.reason)] {
                optional(&mut status, key, (!text.is_empty()).then_some(text))?;
            }
        }
        status.serialize_entry("code", &code)?;
        status.end()
    }
}

struct Annotations<'a>(&'a Event);

impl Serialize for Annotations<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Annotations(event) = self;
        let flag = |is_set: bool| is_set.then_some("true");
        let count = |number: u64| (number > 0).then_some(Text(number));
        let attempts = (event.attempts > 1).then_some(Text(event.attempts));
        let would_refuse = (!event.would_refuse.is_empty()).then(|| event.would_refuse.join(","));
        let would_wait = event.would_wait.map(Seconds);
        let stored_bytes = event.stored_bytes.map(Text);

        let mut annotations = serializer.serialize_map(None)?;
        let out = &mut annotations;
        optional(out, "sluice.io/cluster", event.cluster.as_deref())?;
        optional(out, "sluice.io/endpoint", event.endpoint.as_deref())?;
        optional(out, "sluice.io/cache", event.cache)?;
        optional(out, "sluice.io/cost", event.cost.map(Text))?;
        optional(out, "sluice.io/rule", event.rule.as_deref())?;
        optional(out, "sluice.io/bucket", event.bucket.as_deref())?;
        optional(out, "sluice.io/wait-reason", event.wait_reason)?;
        optional(out, "sluice.io/refused-by", event.refused_by)?;
        optional(
            out,
            "sluice.io/refused-by-rule",
            flag(event.is_rejected_by_rule),
        )?;
        optional(out, "sluice.io/tunnel-end", event.tunnel_end)?;
        optional(out, "sluice.io/trace-id", event.trace.map(Text))?;
        optional(out, "sluice.io/attempts", attempts)?;
        optional(out, "sluice.io/would-refuse", would_refuse)?;
        optional(out, "sluice.io/would-queue", flag(event.would_queue))?;
        optional(out, "sluice.io/would-wait-seconds", would_wait)?;
        optional(out, "sluice.io/broken-off", flag(event.broken))?;
        optional(out, "sluice.io/queue-seconds", event.waited.map(Seconds))?;
        optional(out, "sluice.io/request-bytes", count(event.content_bytes))?;
        out.serialize_entry("sluice.io/response-bytes", &Text(event.sent))?;
        optional(out, "sluice.io/stored-bytes", stored_bytes)?;
        optional(out, "sluice.io/tunnel-bytes-taken", count(event.taken))?;
        out.serialize_entry("sluice.io/latency-seconds", &Seconds(event.time_to_headers))?;
        annotations.end()
    }
}

/// Writes an entry if it has a value.
fn optional<M: SerializeMap>(
    out: &mut M,
    key: &str,
    value: Option<impl Serialize>,
) -> Result<(), M::Error> {
    value.map_or(Ok(()), |value| out.serialize_entry(key, &value))
}

#[derive(Serialize)]
struct AdminAnnotations<'a> {
    #[serde(rename = "sluice.io/admin-target")]
    target: &'a str,
    #[serde(rename = "sluice.io/admin-reason")]
    reason: &'a str,
}

/// A value as a string, which is the only type that annotations have.
struct Text<T>(T);

impl<T: Display> Serialize for Text<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

/// Seconds, rounded to six decimals.
struct Seconds(Duration);

impl Serialize for Seconds {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let rounded = self.0.saturating_add(Duration::from_nanos(500));
        let seconds = rounded.as_secs();
        let micros = rounded.subsec_micros();
        serializer.collect_str(&format_args!("{seconds}.{micros:06}"))
    }
}

/// A time since the Unix epoch, written as `metav1.MicroTime`.
struct MicroTime(Duration);

impl Serialize for MicroTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let micros = i64::try_from(self.0.as_micros()).unwrap_or(i64::MAX);
        let time = jiff::Timestamp::from_microsecond(micros).unwrap_or(jiff::Timestamp::MAX);
        serializer.collect_str(&format_args!("{time:.6}"))
    }
}

fn addresses<S: Serializer>(all: &[Option<IpAddr>; 2], serializer: S) -> Result<S::Ok, S::Error> {
    // A dual-stack listener sees IPv4 clients as mapped addresses.
    serializer.collect_seq(all.iter().flatten().map(IpAddr::to_canonical))
}

fn map<S: Serializer>(pairs: &[(String, Vec<String>)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(pairs.iter().map(|(key, values)| (key, values)))
}
