//! Turns events into requests: pairs the stages of one request, and parses its URI as the gateway would.

use std::collections::HashMap;
use std::time::Duration;

use bytes::BytesMut;
use foldhash::quality::RandomState;
use http::header::{CONNECTION, UPGRADE};
use http::{HeaderMap, HeaderValue, Method, Uri};
use sluice_core::cost::may_store;
use sluice_core::request::{RequestInfo, Verb};

use super::document::{Stage, Who};
use super::record::{Key, Record};
use super::skip::Skip;
use crate::profile::{Outcome, Phase, Sample, UNAUTHENTICATED_CLIENT};

/// Requests that have started and not ended, in 30 MB. Further ones count at their end.
const OPEN_MAX: usize = 1_000_000;

/// A request in a log, or its start or end.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// What profiles count. Its client is the authenticated user.
    pub sample: Sample<'a>,
    /// The user that rules see: the impersonated one, if there is one.
    pub(super) acting: Who<'a>,
    /// The same for a start and its end.
    pub(super) id: u64,
    pub(super) received: Duration,
}

impl<'a> Entry<'a> {
    /// The sample with the impersonated user as its client, if there is one.
    #[must_use]
    pub fn as_impersonated(&self) -> Sample<'a> {
        Sample {
            client: self.acting.name,
            ..self.sample
        }
    }
}

#[derive(Default)]
pub(super) struct Tracker {
    /// A count for each ID, because clients may choose theirs.
    open: HashMap<u64, u32, RandomState>,
    parser: UriParser,
}

impl Tracker {
    /// Visits the event's request, unless there is nothing to count.
    pub(super) fn track(
        &mut self,
        key: Key,
        event: &Record,
        visit: impl FnOnce(&Entry<'_>),
    ) -> Result<(), Skip> {
        if event.user.is_empty() {
            return Ok(());
        }
        let info = self.parser.parse(&event.verb, &event.uri, event.code)?;
        let phase = match event.user.as_str() {
            // An apiserver logs only the start of a 401.
            UNAUTHENTICATED_CLIENT => Some(Phase::Whole),
            _ => self.phase(event.request, key.stage),
        };
        let Some(phase) = phase else {
            return Ok(());
        };
        visit(&Entry {
            sample: Sample {
                client: &event.user,
                cluster: &event.cluster,
                pod: &event.pod,
                node: &event.node,
                rejected_by: "",
                agent: &event.agent,
                source: event.source.parse().ok(),
                info: &info,
                has_query: event.has_query,
                phase,
                at: key.at,
                outcome: outcome(event, key.at, &info),
            },
            acting: event.acting(),
            id: event.request,
            received: event.received(),
        });
        Ok(())
    }

    fn phase(&mut self, id: u64, stage: Stage) -> Option<Phase> {
        if stage == Stage::Started {
            if self.open.len() >= OPEN_MAX {
                return None;
            }
            *self.open.entry(id).or_default() += 1;
            return Some(Phase::Start);
        }
        let Some(count) = self.open.remove(&id) else {
            return Some(Phase::Whole);
        };
        if count > 1 {
            self.open.insert(id, count - 1);
        }
        Some(Phase::End)
    }
}

/// Parses the requests of a log.
#[derive(Default)]
pub(super) struct UriParser {
    /// Reused for every URI.
    buffer: BytesMut,
}

impl UriParser {
    pub(super) fn parse(&mut self, verb: &str, uri: &str, code: u32) -> Result<RequestInfo, Skip> {
        let method = match verb {
            "get" | "list" | "watch" | "proxy" => Method::GET,
            "create" | "post" => Method::POST,
            "update" | "put" => Method::PUT,
            "patch" => Method::PATCH,
            "delete" | "deletecollection" => Method::DELETE,
            "head" => Method::HEAD,
            _ => Method::OPTIONS,
        };
        let mut headers = HeaderMap::new();
        let info = self.parse_uri(&method, &[uri], &headers)?;
        // A log has no headers, but rules match a tunnel under both `get` and `create`.
        if matches!(info.subresource(), "exec" | "attach" | "portforward")
            || (info.is_proxied() && code == 101)
        {
            headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
            headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
            return self.parse_uri(&method, &[uri], &headers);
        }
        if verb != "watch" || !info.is_resource() || info.verb() == Verb::Watch {
            return Ok(info);
        }
        // The log has dropped the query. Only the path form makes a watch of a named object.
        let version = format!("/{}/", info.version());
        let (before, after) = uri.split_once(&version).unwrap_or((uri, ""));
        self.parse_uri(&method, &[before, &version, "watch/", after], &headers)
    }

    fn parse_uri(
        &mut self,
        method: &Method,
        parts: &[&str],
        headers: &HeaderMap,
    ) -> Result<RequestInfo, Skip> {
        parts
            .iter()
            .for_each(|part| self.buffer.extend_from_slice(part.as_bytes()));
        let uri = Uri::from_maybe_shared(self.buffer.split().freeze());
        let uri = uri.map_err(|error| Skip::Uri(error.to_string()))?;
        RequestInfo::parse(method, &uri, headers).map_err(|it| Skip::Uri(it.message.to_string()))
    }
}

fn outcome(event: &Record, at: Duration, info: &RequestInfo) -> Outcome {
    let duration = at.saturating_sub(event.received());
    let bytes = event.response_bytes;
    // In an apiserver's log, a 401 or 429 is its own rejection.
    let is_rejected = event.is_refused || (bytes.is_none() && matches!(event.code, 401 | 429));
    let logged = |seconds: Option<f64>| Duration::try_from_secs_f64(seconds?).ok();
    let measured = Some(duration).filter(|it| !it.is_zero() && !info.is_long_running());
    // For the logs of releases that did not count stored bytes.
    let written = || bytes.filter(|_| (200..300).contains(&event.code) && may_store(info));
    let outcome = Outcome {
        latency: logged(event.latency_seconds).or(measured),
        delay: logged(event.queue_seconds),
        would_delay: logged(event.would_wait_seconds),
        duration,
        bytes,
        cost: 0,
        is_error: !is_rejected && (event.code >= 500 || event.is_broken_off),
        is_rejected,
        would_reject: event.would_refuse,
        code: event.code.try_into().unwrap_or(0),
        is_cached: false,
        is_metered: false,
        stored_bytes: event.stored_bytes.or_else(written).unwrap_or(0),
    };
    outcome.priced(event.counted_cost, Some(&event.cache))
}
