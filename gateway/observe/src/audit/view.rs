//! What the tap reads of an event, whether that has just happened or comes from the log.

use std::net::IpAddr;
use std::time::Duration;

use sluice_core::context::RequestId;
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;

use super::event::{Event, EventStage};

/// The fields of an [`Event`] that the tap selects by or shows.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the fields are those of `Event`")]
pub struct EventView<'a> {
    pub stage: EventStage,
    pub id: RequestId,
    pub received: Duration,
    pub took: Duration,
    pub info: Option<&'a RequestInfo>,
    /// The method, if the request could not be parsed.
    pub verb: &'a str,
    pub uri: &'a str,
    pub user: Option<&'a UserInfo>,
    pub impersonator: Option<&'a str>,
    pub source: IpAddr,
    pub agent: Option<&'a str>,
    pub code: u16,
    /// The message of an error response.
    pub message: Option<&'a str>,
    pub sent: u64,
    pub cluster: Option<&'a str>,
    pub endpoint: Option<&'a str>,
    pub cache: Option<&'a str>,
    pub rule: Option<&'a str>,
    pub bucket: Option<&'a str>,
    pub wait_reason: Option<&'a str>,
    pub refused_by: Option<&'a str>,
    pub is_rejected_by_rule: bool,
}

impl<'a> From<&'a Event> for EventView<'a> {
    fn from(event: &'a Event) -> Self {
        let (verb, uri) = match (&event.info, event.raw.as_deref()) {
            (Some(info), _) => (info.verb_name(), info.uri().as_str()),
            (None, Some((method, uri))) => (method.as_str(), uri.as_str()),
            (None, None) => ("", ""),
        };
        let message = event.response.as_ref().map(|it| it.message.as_str());
        EventView {
            stage: event.stage,
            id: event.id,
            received: event.received,
            took: event.took,
            info: event.info.as_ref(),
            verb,
            uri,
            user: event.user.as_deref(),
            impersonator: event.impersonator.as_ref().map(|it| it.name.as_str()),
            source: event.source.ip().to_canonical(),
            agent: event.agent(),
            code: event.code,
            message: message.filter(|it| !it.is_empty()),
            sent: event.sent,
            cluster: event.cluster.as_deref(),
            endpoint: event.endpoint.as_deref(),
            cache: event.cache,
            rule: event.rule.as_deref(),
            bucket: event.bucket.as_deref(),
            wait_reason: event.wait_reason,
            refused_by: event.refused_by,
            is_rejected_by_rule: event.is_rejected_by_rule,
        }
    }
}
