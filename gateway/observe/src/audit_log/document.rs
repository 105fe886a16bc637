//! Finds the audit events in one JSON document, inside whatever a log service wrapped around them.
//!
//! One struct has the keys of all formats, so that a plain event is parsed once. It borrows from
//! the line, and allocates only for strings with escapes.

use std::borrow::Cow;
use std::ops::Deref;
use std::time::Duration;

use serde::Deserialize;
use serde::de::{Error as _, IgnoredAny};
use serde_json::value::RawValue;

use super::skip::Skip;
use super::{gke, table};

/// An export of a subscription of a container log has four levels.
const DEPTH_MAX: u8 = 6;

/// The keys under which a wrapper has its elements, as `Document::items` reads them.
pub(super) const WRAPPER_KEYS: [&str; 6] = [
    "items",
    "logEvents",
    "events",
    "records",
    "results",
    "entries",
];

const AZURE_TABLES: Skip = Skip::Unsupported {
    name: "a response of the Log Analytics query API",
    command: "jq -c '.tables[] | [.columns[].name] as $n | .rows[] | [$n, .] | transpose | map({(.[0]): .[1]}) | add' FILE > converted",
};
const LOKI_STREAMS: Skip = Skip::Unsupported {
    name: "a response of Loki's query API",
    command: "jq -r '.data.result[].values[][1]' FILE > converted",
};

/// A string that is borrowed unless it has escapes.
#[derive(Deserialize, PartialEq, Eq, Hash)]
pub(super) struct Text<'a>(#[serde(borrow)] pub(super) Cow<'a, str>);

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl std::borrow::Borrow<str> for Text<'_> {
    fn borrow(&self) -> &str {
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
    stage: Option<Text<'a>>,
    #[serde(borrow, rename = "requestURI")]
    request_uri: Option<Text<'a>>,
    verb: Option<Text<'a>>,
    user: Option<User<'a>>,
    impersonated_user: Option<User<'a>>,
    #[serde(borrow, rename = "sourceIPs")]
    source_ips: Option<&'a RawValue>,
    user_agent: Option<Text<'a>>,
    response_status: Option<Status<'a>>,
    request_received_timestamp: Option<Text<'a>>,
    stage_timestamp: Option<Text<'a>>,
    annotations: Option<Annotations<'a>>,

    /// An `EventList`, and the batches of CloudWatch (EKS), Azure Monitor (AKS) and Cloud Logging.
    #[serde(
        borrow,
        alias = "logEvents",
        alias = "events",
        alias = "records",
        alias = "results",
        alias = "entries"
    )]
    items: Option<Vec<&'a RawValue>>,
    /// An event as a string or an object: in CloudWatch, in Azure Monitor, and in container logs.
    #[serde(borrow, alias = "@message")]
    message: Option<&'a RawValue>,
    properties: Option<&'a RawValue>,
    #[serde(borrow, alias = "log_s")]
    log: Option<&'a RawValue>,
    /// In Loki.
    line: Option<&'a RawValue>,

    /// One cell of a Logs Insights result.
    field: Option<&'a RawValue>,
    value: Option<&'a RawValue>,

    /// Marks a row of the AKSAudit table.
    #[serde(rename = "RequestUri")]
    uri_column: Option<IgnoredAny>,

    /// These mark forms that are only recognized.
    tables: Option<IgnoredAny>,
    data: Option<&'a RawValue>,

    /// Cloud Audit Logs (GKE).
    proto_payload: Option<gke::Payload<'a>>,
    operation: Option<gke::Operation<'a>>,
    timestamp: Option<&'a RawValue>,
}

#[derive(Deserialize)]
pub(super) struct User<'a> {
    #[serde(borrow)]
    username: Option<Text<'a>>,
    groups: Option<&'a RawValue>,
    extra: Option<&'a RawValue>,
}

#[derive(Deserialize)]
pub(super) struct Status<'a> {
    #[serde(borrow)]
    pub(super) code: Option<&'a RawValue>,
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
    #[serde(borrow, rename = "sluice.io/refused-by-rule")]
    pub(super) refused_by_rule: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/endpoint")]
    pub(super) endpoint: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/rule")]
    pub(super) rule: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/bucket")]
    pub(super) bucket: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/wait-reason")]
    pub(super) wait_reason: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/would-refuse")]
    pub(super) would_refuse: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/broken-off")]
    pub(super) broken_off: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/response-bytes")]
    pub(super) response_bytes: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/stored-bytes")]
    pub(super) stored_bytes: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/latency-seconds")]
    pub(super) latency_seconds: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/queue-seconds")]
    pub(super) queue_seconds: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/would-wait-seconds")]
    pub(super) would_wait_seconds: Option<Text<'a>>,
    #[serde(borrow, rename = "sluice.io/admin-target")]
    pub(super) admin_target: Option<Text<'a>>,
}

/// The numbers order the stages of a request that have the same timestamp.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Stage {
    Received = 0,
    Started = 1,
    Complete = 2,
}

impl Stage {
    pub(super) fn named(name: &str) -> Self {
        match name {
            "RequestReceived" => Stage::Received,
            "ResponseStarted" => Stage::Started,
            _ => Stage::Complete,
        }
    }
}

/// A user, with the groups and extras still as JSON.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(super) struct Who<'a> {
    pub(super) name: &'a str,
    pub(super) groups: &'a str,
    pub(super) extra: &'a str,
}

impl<'a> Who<'a> {
    /// The pod and the node that the user's token names. Each may be empty.
    pub(super) fn pod_and_node(self) -> [&'a str; 2] {
        #[derive(Deserialize)]
        struct Extra<'a> {
            #[serde(borrow, rename = "authentication.kubernetes.io/pod-name")]
            pod: Option<&'a RawValue>,
            #[serde(borrow, rename = "authentication.kubernetes.io/node-name")]
            node: Option<&'a RawValue>,
        }
        let json = Some(self.extra).filter(|json| !json.is_empty());
        let extra = json.and_then(|json| serde_json::from_str::<Extra<'a>>(json).ok());
        extra.map_or([""; 2], |extra| [extra.pod, extra.node].map(first_string))
    }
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
pub(super) type Found<'f> = dyn FnMut(Result<&Logged<'_>, Skip>) + 'f;

/// Scans a line. Returns the offset of a value that goes on beyond it, if there is one.
pub(super) fn scan_line(line: &str, found: &mut Found<'_>) -> Option<usize> {
    // What remains between the elements of a wrapper.
    let is_filler = |c: char| c.is_ascii_whitespace() || ",]}\0".contains(c);
    if line.chars().all(is_filler) {
        return None;
    }
    scan_values(line, 0, found)
}

/// Scans text that must be complete.
pub(super) fn scan_text(text: &str, depth: u8, found: &mut Found<'_>) {
    if depth > DEPTH_MAX {
        found(Err(Skip::NoEvent));
    } else if scan_values(text, depth, found).is_some() {
        found(Err(Skip::CutOff));
    }
}

/// Firehose writes documents one after another, without newlines.
fn scan_values(text: &str, depth: u8, found: &mut Found<'_>) -> Option<usize> {
    let text = text.trim_ascii_end();
    let mut end = 0;
    while let Some(start) = value_start(text, end) {
        match scan_first(text.get(start..)?, depth, found) {
            Ok(length) => end = start + length,
            Err(error) if error.is_eof() => return Some(start),
            Err(error) => {
                found(Err(Skip::json(&error)));
                return None;
            }
        }
    }
    if end == 0 {
        found(Err(Skip::NoEvent));
    }
    None
}

/// Skips what log tools put around an event, such as a timestamp and logcli's `{job="audit"}`.
fn value_start(text: &str, from: usize) -> Option<usize> {
    let rest = text
        .get(from..)?
        .trim_start_matches([' ', '\t', '\r', '\n', '\u{feff}']);
    let offset = text.len() - rest.len();
    let is_followed_by = |at: usize, allowed: &[char]| {
        let after = rest.get(at + 1..).unwrap_or_default().trim_ascii_start();
        after.is_empty() || after.starts_with(allowed)
    };
    let is_array = rest.starts_with('[') && is_followed_by(0, &['{', '[', '"', ']']);
    if is_array || rest.starts_with("\"{") {
        return Some(offset);
    }
    let mut braces = memchr::memchr_iter(b'{', rest.as_bytes());
    Some(offset + braces.find(|at| is_followed_by(*at, &['"']))?)
}

/// Scans the value at the start of `json`, and returns its length.
fn scan_first(json: &str, depth: u8, found: &mut Found<'_>) -> serde_json::Result<usize> {
    if json.starts_with('{') {
        let (document, length) = first::<Document<'_>>(json)?;
        document.scan(json.get(..length).unwrap_or_default(), depth, found);
        Ok(length)
    } else if json.starts_with('[') {
        let (items, length) = first::<Vec<&RawValue>>(json)?;
        items.iter().for_each(|item| scan_value(item, depth, found));
        Ok(length)
    } else {
        let (string, length) = first::<&RawValue>(json)?;
        scan_value(string, depth, found);
        Ok(length)
    }
}

fn first<'a, T: Deserialize<'a>>(json: &'a str) -> serde_json::Result<(T, usize)> {
    let mut values = serde_json::Deserializer::from_str(json).into_iter();
    let value = values
        .next()
        .ok_or_else(|| serde_json::Error::custom("no value"))??;
    Ok((value, values.byte_offset()))
}

/// Scans an object, or a string that contains one.
fn scan_value(value: &RawValue, depth: u8, found: &mut Found<'_>) {
    scan_text(&unquoted(value), depth + 1, found);
}

/// The content of a string, or any other value as JSON.
pub(super) fn unquoted(value: &RawValue) -> Cow<'_, str> {
    let json = value.get();
    let string = json
        .starts_with('"')
        .then(|| serde_json::from_str::<Text<'_>>(json).ok());
    string.flatten().map_or(Cow::Borrowed(json), |it| it.0)
}

pub(super) fn time(text: &str) -> Result<Duration, Skip> {
    let time = text.parse::<jiff::Timestamp>().ok();
    let time = time.and_then(|it| Duration::try_from(it.as_duration()).ok());
    time.ok_or_else(|| match crate::profile::cut(text) {
        "" => Skip::NoTimestamp,
        text => Skip::Timestamp(text.to_owned()),
    })
}

/// The first string in some JSON, if it has no escapes.
fn first_string(value: Option<&RawValue>) -> &str {
    value
        .and_then(|it| it.get().split('"').nth(1))
        .unwrap_or_default()
}

impl User<'_> {
    pub(super) fn who(&self) -> Who<'_> {
        Who {
            name: text(&self.username),
            groups: self.groups.map_or("", RawValue::get),
            extra: self.extra.map_or("", RawValue::get),
        }
    }
}

impl Document<'_> {
    fn scan(&self, json: &str, depth: u8, found: &mut Found<'_>) {
        if self.request_uri.is_some() {
            let none = Annotations::default();
            match self.event(self.annotations.as_ref().unwrap_or(&none)) {
                Ok(event) => found(Ok(&event)),
                Err(why) => found(Err(why)),
            }
        } else if let Some(payload) = &self.proto_payload {
            payload.scan(self.operation.as_ref(), first_string(self.timestamp), found);
        } else if self.uri_column.is_some() {
            table::scan_json_row(json, found);
        } else if let Some(items) = &self.items {
            items.iter().for_each(|item| scan_value(item, depth, found));
        } else if let Some(inner) = self.log.or(self.properties).or(self.message).or(self.line) {
            scan_value(inner, depth, found);
        } else if let (Some(field), Some(value)) = (self.field, self.value) {
            if unquoted(field) == "@message" {
                scan_value(value, depth, found);
            }
        } else if self.tables.is_some() {
            found(Err(AZURE_TABLES));
        } else if self
            .data
            .is_some_and(|it| it.get().contains("\"resultType\""))
        {
            found(Err(LOKI_STREAMS));
        } else {
            found(Err(Skip::NoEvent));
        }
    }

    fn event<'e>(&'e self, annotations: &'e Annotations<'e>) -> Result<Logged<'e>, Skip> {
        let received = self.request_received_timestamp.as_deref();
        let at = self.stage_timestamp.as_deref();
        // Before Kubernetes 1.9, an event had only `timestamp`.
        let received = time(
            received
                .or(at)
                .unwrap_or_else(|| first_string(self.timestamp)),
        )?;
        Ok(Logged {
            id: text(&self.audit_id),
            stage: Stage::named(text(&self.stage)),
            verb: text(&self.verb),
            uri: text(&self.request_uri),
            has_query: true,
            user: self.user.as_ref().map(User::who).unwrap_or_default(),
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
