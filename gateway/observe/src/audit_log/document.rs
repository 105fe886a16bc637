//! Finds the audit events in one JSON document, inside whatever a log service wrapped around them.
//!
//! One struct has the keys of all formats, so that a plain event is parsed once. It borrows from
//! the line, and allocates only for strings with escapes.

use std::borrow::Cow;
use std::ops::Deref;
use std::time::Duration;

use serde::Deserialize;
use serde_json::value::RawValue;

use super::gke;

/// An export of a subscription of a container log has four levels.
const DEPTH_MAX: u8 = 6;

const NO_EVENT: &str =
    "not an audit event; expected audit.k8s.io JSON, as with --audit-log-format=json";

/// A string that is borrowed unless it has escapes.
#[derive(Deserialize)]
pub(super) struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

pub(super) fn text<'a>(value: &'a Option<Text<'_>>) -> &'a str {
    value.as_deref().unwrap_or_default()
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document<'a> {
    #[serde(borrow, rename = "auditID")]
    audit_id: Option<Text<'a>>,
    #[serde(borrow)]
    stage: Option<Text<'a>>,
    #[serde(borrow, rename = "requestURI")]
    request_uri: Option<Text<'a>>,
    #[serde(borrow)]
    verb: Option<Text<'a>>,
    #[serde(borrow)]
    user: Option<User<'a>>,
    #[serde(borrow)]
    impersonated_user: Option<User<'a>>,
    #[serde(borrow, rename = "sourceIPs")]
    source_ips: Option<&'a RawValue>,
    #[serde(borrow)]
    user_agent: Option<Text<'a>>,
    #[serde(borrow)]
    response_status: Option<Status<'a>>,
    #[serde(borrow)]
    request_received_timestamp: Option<Text<'a>>,
    #[serde(borrow)]
    stage_timestamp: Option<Text<'a>>,
    #[serde(borrow)]
    annotations: Option<Annotations<'a>>,

    /// An `EventList`, CloudWatch's two batches (EKS), and Azure Monitor's (AKS).
    #[serde(borrow, alias = "logEvents", alias = "events", alias = "records")]
    items: Option<Vec<&'a RawValue>>,
    /// An event as a string or an object: in CloudWatch, in Azure Monitor, and in container logs.
    #[serde(borrow, alias = "@message")]
    message: Option<&'a RawValue>,
    #[serde(borrow)]
    properties: Option<&'a RawValue>,
    #[serde(borrow, alias = "log_s")]
    log: Option<&'a RawValue>,

    /// Cloud Audit Logs (GKE).
    #[serde(borrow)]
    proto_payload: Option<gke::Payload<'a>>,
    #[serde(borrow)]
    operation: Option<gke::Operation<'a>>,
    #[serde(borrow)]
    timestamp: Option<&'a RawValue>,
}

#[derive(Deserialize)]
struct User<'a> {
    #[serde(borrow)]
    username: Option<Text<'a>>,
    #[serde(borrow)]
    groups: Option<&'a RawValue>,
}

#[derive(Deserialize)]
pub(super) struct Status<'a> {
    #[serde(borrow)]
    code: Option<&'a RawValue>,
}

impl Status<'_> {
    /// Exports from query engines also write `"200"` and `200.0`.
    pub(super) fn code(&self) -> Option<u16> {
        self.code?
            .get()
            .trim_matches('"')
            .trim_end_matches(".0")
            .parse()
            .ok()
    }
}

/// What Sluice adds to its own events.
#[derive(Default, Deserialize)]
pub(super) struct Annotations<'a> {
    #[serde(borrow, rename = "sluice.io/cluster")]
    pub(super) cluster: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/cache")]
    pub(super) cache: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/cost")]
    pub(super) cost: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/refused-by")]
    pub(super) refused_by: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/would-refuse")]
    pub(super) would_refuse: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/broken-off")]
    pub(super) broken_off: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/response-bytes")]
    pub(super) response_bytes: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/latency-seconds")]
    pub(super) latency_seconds: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/admin-target")]
    pub(super) admin_target: Option<Text<'a>>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Stage {
    Received,
    Started,
    Complete,
}

/// A user, with the groups still as JSON.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Who<'a> {
    pub(super) name: &'a str,
    pub(super) groups: &'a str,
}

/// One event, in whichever format it came.
pub(super) struct Logged<'a> {
    pub(super) id: &'a str,
    pub(super) stage: Stage,
    pub(super) verb: &'a str,
    pub(super) uri: &'a str,
    pub(super) has_query: bool,
    pub(super) user: Who<'a>,
    pub(super) impersonated: Option<Who<'a>>,
    pub(super) source: &'a str,
    pub(super) agent: &'a str,
    pub(super) code: u16,
    pub(super) received: Duration,
    pub(super) at: Duration,
    pub(super) annotations: &'a Annotations<'a>,
}

/// Takes each event, or why something is not one.
pub(super) type Found<'f> = dyn FnMut(Result<&Logged<'_>, String>) + 'f;

pub(super) fn scan(text: &str, found: &mut Found<'_>) {
    scan_text(text, 0, found);
}

fn scan_text(text: &str, depth: u8, found: &mut Found<'_>) {
    let text = text.trim_ascii().trim_end_matches(',');
    if depth > DEPTH_MAX {
        return found(Err(NO_EVENT.to_owned()));
    }
    if text.starts_with('[')
        && let Ok(items) = serde_json::from_str::<Vec<&RawValue>>(text)
    {
        return items.iter().for_each(|item| scan_value(item, depth, found));
    }
    // CloudWatch exports and container runtimes put a timestamp before the event.
    let Some(json) = text.find('{').and_then(|start| text.get(start..)) else {
        return found(Err(NO_EVENT.to_owned()));
    };
    // Firehose writes documents one after another, without newlines.
    for document in serde_json::Deserializer::from_str(json).into_iter::<Document<'_>>() {
        match document {
            Ok(document) => document.scan(depth, found),
            Err(error) if error.is_eof() => return found(Err("the JSON is cut off".to_owned())),
            Err(error) => {
                // The position is relative to the document, and would read as a line of the file.
                let error = error.to_string();
                let what = error.rsplit_once(" at line ").map_or(&*error, |it| it.0);
                return found(Err(format!("invalid JSON: {}", crate::profile::cut(what))));
            }
        }
    }
}

/// Scans an object, or a string that contains one.
fn scan_value(value: &RawValue, depth: u8, found: &mut Found<'_>) {
    let json = value.get();
    let inner = json
        .starts_with('"')
        .then(|| serde_json::from_str::<Text<'_>>(json).ok());
    scan_text(inner.flatten().as_deref().unwrap_or(json), depth + 1, found);
}

pub(super) fn time(text: &str) -> Result<Duration, String> {
    let time = text.parse::<jiff::Timestamp>().ok();
    let time = time.and_then(|it| Duration::try_from(it.as_duration()).ok());
    time.ok_or_else(|| match crate::profile::cut(text) {
        "" => "the event has no timestamp".to_owned(),
        text => format!("{text:?} is not an RFC 3339 timestamp"),
    })
}

/// The first string in some JSON, if it has no escapes.
fn first_string(value: Option<&RawValue>) -> &str {
    value
        .and_then(|it| it.get().split('"').nth(1))
        .unwrap_or_default()
}

impl User<'_> {
    fn who(&self) -> Who<'_> {
        Who {
            name: text(&self.username),
            groups: self.groups.map_or("", RawValue::get),
        }
    }
}

impl Document<'_> {
    fn scan(&self, depth: u8, found: &mut Found<'_>) {
        if self.request_uri.is_some() {
            let none = Annotations::default();
            match self.event(self.annotations.as_ref().unwrap_or(&none)) {
                Ok(event) => found(Ok(&event)),
                Err(why) => found(Err(why)),
            }
        } else if let Some(payload) = &self.proto_payload {
            payload.scan(self.operation.as_ref(), first_string(self.timestamp), found);
        } else if let Some(items) = &self.items {
            items.iter().for_each(|item| scan_value(item, depth, found));
        } else if let Some(inner) = self.log.or(self.properties).or(self.message) {
            scan_value(inner, depth, found);
        } else {
            found(Err(NO_EVENT.to_owned()));
        }
    }

    fn event<'e>(&'e self, annotations: &'e Annotations<'e>) -> Result<Logged<'e>, String> {
        let (received, at) = (
            self.request_received_timestamp.as_deref(),
            self.stage_timestamp.as_deref(),
        );
        // Before Kubernetes 1.9, an event had only `timestamp`.
        let received = time(
            received
                .or(at)
                .unwrap_or_else(|| first_string(self.timestamp)),
        )?;
        Ok(Logged {
            id: text(&self.audit_id),
            stage: match text(&self.stage) {
                "RequestReceived" => Stage::Received,
                "ResponseStarted" => Stage::Started,
                _ => Stage::Complete,
            },
            verb: text(&self.verb),
            uri: text(&self.request_uri),
            has_query: true,
            user: self.user.as_ref().map_or(
                Who {
                    name: "",
                    groups: "",
                },
                User::who,
            ),
            impersonated: self.impersonated_user.as_ref().map(User::who),
            source: first_string(self.source_ips),
            agent: text(&self.user_agent),
            code: self
                .response_status
                .as_ref()
                .and_then(Status::code)
                .unwrap_or(0),
            received,
            at: at.map_or(Ok(received), time)?,
            annotations,
        })
    }
}
