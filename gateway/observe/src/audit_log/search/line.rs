//! Reads a line that `audit::format` has written.
//!
//! Its times are found without parsing it. Quotes in strings are escaped, and only the gateway's
//! own keys follow those of the times, so no client can forge one.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::LazyLock;
use std::time::Duration;

use memchr::memmem::{Finder, FinderRev};
use serde::Deserialize;
use sluice_core::context::RequestId;
use sluice_core::identity::UserInfo;
use uuid::Uuid;

use super::Period;
use crate::audit::{EventStage, EventView};
use crate::audit_log::document::{Annotations, Stage, Text, text};
use crate::audit_log::entry::UriParser;

static START: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(r#"{"kind":"Event","#));
static RECEIVED: LazyLock<FinderRev<'static>> =
    LazyLock::new(|| FinderRev::new(r#""requestReceivedTimestamp":""#));
static ENDED: LazyLock<FinderRev<'static>> =
    LazyLock::new(|| FinderRev::new(r#""stageTimestamp":""#));

/// After a crash, the next process appends its first event to a line that was cut off.
pub(super) fn last_event(line: &[u8]) -> &[u8] {
    let start = START.find_iter(line).last().unwrap_or(0);
    line.get(start..).unwrap_or_default()
}

pub(super) fn received(line: &[u8]) -> Option<Duration> {
    time_after(&RECEIVED, line)
}

pub(super) fn ended(line: &[u8]) -> Option<Duration> {
    time_after(&ENDED, line)
}

fn time_after(key: &FinderRev<'_>, line: &[u8]) -> Option<Duration> {
    let rest = line.get(key.rfind(line)? + key.needle().len()..)?;
    let value = rest.get(..memchr::memchr(b'"', rest)?)?;
    let time: jiff::Timestamp = str::from_utf8(value).ok()?.parse().ok()?;
    time.as_duration().try_into().ok()
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Line<'a> {
    stage: &'a str,
    #[serde(rename = "auditID")]
    audit_id: &'a str,
    #[serde(borrow, rename = "requestURI")]
    request_uri: Option<Text<'a>>,
    verb: Option<Text<'a>>,
    user: User,
    impersonated_user: Option<User>,
    #[serde(rename = "sourceIPs")]
    source_ips: Vec<IpAddr>,
    user_agent: Option<Text<'a>>,
    response_status: Status<'a>,
    annotations: Annotations<'a>,
}

#[derive(Deserialize)]
struct User {
    username: Option<String>,
    #[serde(default)]
    groups: Vec<String>,
}

impl User {
    fn into_info(self) -> Option<UserInfo> {
        Some(UserInfo {
            name: self.username?,
            groups: self.groups,
            ..UserInfo::default()
        })
    }
}

#[derive(Deserialize)]
struct Status<'a> {
    code: u16,
    #[serde(borrow)]
    message: Option<Text<'a>>,
}

impl Line<'_> {
    /// Passes the request to `visit`. `None` for an operator's change, which is no request.
    pub(super) fn with_view<T>(
        self,
        times: Period,
        parser: &mut UriParser,
        visit: impl FnOnce(&EventView<'_>) -> T,
    ) -> Option<T> {
        let notes = &self.annotations;
        if notes.admin_target.is_some() {
            return None;
        }
        let verb = text(&self.verb);
        let uri = text(&self.request_uri);
        let code = self.response_status.code;
        let info = parser.parse(verb, uri, code.into()).ok();
        let caller = self.user.into_info();
        let impersonated = self.impersonated_user.and_then(User::into_info);
        let impersonator = caller.as_ref().filter(|_| impersonated.is_some());
        let source = self.source_ips.first().copied();
        Some(visit(&EventView {
            stage: match Stage::named(self.stage) {
                Stage::Started => EventStage::Started,
                _ => EventStage::Complete,
            },
            id: RequestId(Uuid::parse_str(self.audit_id).unwrap_or_default().as_u128()),
            received: *times.start(),
            took: times.end().saturating_sub(*times.start()),
            info: info.as_ref(),
            verb,
            uri,
            user: impersonated.as_ref().or(caller.as_ref()),
            impersonator: impersonator.map(|it| it.name.as_str()),
            source: source.unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
            agent: self.user_agent.as_deref(),
            code,
            message: self.response_status.message.as_deref(),
            sent: text(&notes.response_bytes).parse().unwrap_or(0),
            cluster: notes.cluster.as_deref(),
            endpoint: notes.endpoint.as_deref(),
            cache: notes.cache.as_deref(),
            rule: notes.rule.as_deref(),
            bucket: notes.bucket.as_deref(),
            wait_reason: notes.wait_reason.as_deref(),
            refused_by: notes.refused_by.as_deref(),
            is_rejected_by_rule: notes.refused_by_rule.is_some(),
        }))
    }
}
