//! Turns events into requests: pairs the stages of one request, and parses its URI as the gateway would.

use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::time::Duration;

use bytes::BytesMut;
use foldhash::quality::RandomState;
use http::{HeaderMap, Method, Uri};
use sluice_core::request::{RequestInfo, Verb};

use super::document::{Logged, Stage, Text, Who};
use crate::profile::{Outcome, Phase, Sample};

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
    /// Reused for every URI.
    buffer: BytesMut,
}

impl Tracker {
    /// Visits the event's request, unless there is nothing to count.
    pub(super) fn track(
        &mut self,
        event: &Logged<'_>,
        visit: impl FnOnce(&Entry<'_>),
    ) -> Result<(), String> {
        // The first stage has no impersonated user yet, and a later one always follows.
        if event.stage == Stage::Received
            || event.user.name.is_empty()
            || event.annotations.admin_target.is_some()
        {
            return Ok(());
        }
        let info = self.parse(event)?;
        let id = self.open.hasher().hash_one((event.id, event.user.name));
        let Some(phase) = self.phase(id, event.stage) else {
            return Ok(());
        };
        visit(&Entry {
            sample: Sample {
                client: event.user.name,
                agent: event.agent,
                source: event.source.parse().ok(),
                info: &info,
                has_query: event.has_query,
                phase,
                at: event.at,
                outcome: outcome(event, &info),
            },
            acting: event
                .impersonated
                .filter(|it| !it.name.is_empty())
                .unwrap_or(event.user),
            id,
            received: event.received,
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

    fn parse(&mut self, event: &Logged<'_>) -> Result<RequestInfo, String> {
        let method = match event.verb {
            "get" | "list" | "watch" | "proxy" => Method::GET,
            "create" | "post" => Method::POST,
            "update" | "put" => Method::PUT,
            "patch" => Method::PATCH,
            "delete" | "deletecollection" => Method::DELETE,
            "head" => Method::HEAD,
            _ => Method::OPTIONS,
        };
        let info = self.parse_uri(&method, &[event.uri])?;
        if event.verb != "watch" || !info.is_resource() || info.verb() == Verb::Watch {
            return Ok(info);
        }
        // The log has dropped the query. Only the path form makes a watch of a named object.
        let version = format!("/{}/", info.version());
        let (before, after) = event.uri.split_once(&version).unwrap_or((event.uri, ""));
        self.parse_uri(&method, &[before, &version, "watch/", after])
    }

    fn parse_uri(&mut self, method: &Method, parts: &[&str]) -> Result<RequestInfo, String> {
        parts
            .iter()
            .for_each(|part| self.buffer.extend_from_slice(part.as_bytes()));
        let uri = Uri::from_maybe_shared(self.buffer.split().freeze());
        let uri = uri.map_err(|error| format!("requestURI: {error}"))?;
        RequestInfo::parse(method, &uri, &HeaderMap::new())
            .map_err(|it| format!("requestURI: {}", it.message))
    }
}

fn outcome(event: &Logged<'_>, info: &RequestInfo) -> Outcome {
    fn number<T: std::str::FromStr>(text: &Option<Text<'_>>) -> Option<T> {
        text.as_deref()?.parse().ok()
    }
    let notes = event.annotations;
    let (duration, bytes) = (
        event.at.saturating_sub(event.received),
        number(&notes.response_bytes),
    );
    // In an apiserver's log, a 429 is its own rejection.
    let is_rejected = notes.refused_by.is_some() || (bytes.is_none() && event.code == 429);
    let logged = number(&notes.latency_seconds).and_then(|it| Duration::try_from_secs_f64(it).ok());
    let measured = Some(duration).filter(|it| !it.is_zero() && !info.is_long_running());
    let outcome = Outcome {
        latency: logged.or(measured),
        duration,
        bytes,
        cost: 0,
        is_error: !is_rejected && (event.code >= 500 || notes.broken_off.is_some()),
        is_rejected,
        would_reject: notes.would_refuse.is_some(),
    };
    outcome.priced(number(&notes.cost), notes.cache.as_deref())
}
