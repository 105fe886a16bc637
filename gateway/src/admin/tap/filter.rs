//! The tap's query, which selects live and logged requests alike.

use std::ops::RangeInclusive;
use std::time::Duration;

use axum::http::{StatusCode, Uri};
use sluice_core::identity::UserInfo;
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_observe::audit::{EventStage, EventView};
use sluice_observe::audit_log::search::Period;
use sluice_policy::breakers::BreakerError;
use sluice_policy::rules::{MatchSpec, RequestFilter};

use crate::admin::answer::{bad_request, duration};
use crate::admin::{AdminHandles, query};

#[derive(Default)]
pub(super) struct Filter {
    /// Set for a search of the audit log.
    pub(super) period: Option<Period>,
    terms: MatchSpec,
    /// The compiled terms. `None` also selects requests that could not be parsed.
    request: Option<RequestFilter>,
    clusters: Vec<String>,
    endpoints: Vec<String>,
    rules: Vec<String>,
    buckets: Vec<String>,
    codes: Vec<RangeInclusive<u16>>,
    only_rejected: bool,
    slower_than: Option<Duration>,
}

impl Filter {
    pub(super) fn parse(uri: &Uri) -> Result<Self, Refusal> {
        let mut filter = Filter::default();
        let mut since = None;
        let mut until = None;
        for (key, value) in query::pairs(uri)? {
            match key.as_str() {
                "user" => filter.terms.users.push(value),
                "group" => filter.terms.groups.push(value),
                "verb" => filter.terms.verbs.push(value),
                "resource" => filter.terms.resources.push(value),
                "namespace" => filter.terms.namespaces.push(value),
                "userAgent" => filter.terms.user_agents.push(value),
                "cluster" => filter.clusters.push(value),
                "endpoint" => filter.endpoints.push(value),
                "rule" | "bucket" if value.trim().is_empty() => {
                    return Err(bad_request(format!("{key}: write a name")));
                }
                "rule" => filter.rules.push(value),
                // An entry's list of buckets can be passed as it is.
                "bucket" => filter.buckets.extend(value.split(' ').map(str::to_owned)),
                "code" => filter.codes.push(codes(&value)?),
                "rejected" if value == "true" || value == "false" => {
                    filter.only_rejected = value == "true";
                }
                "rejected" => return Err(bad_request("rejected: write true or false")),
                "slowerThan" => filter.slower_than = Some(duration(&key, &value)?),
                "since" => since = Some(time(&key, &value)?),
                "until" => until = Some(time(&key, &value)?),
                _ => return Err(query::unknown(&key)),
            }
        }
        if since.is_some() || until.is_some() {
            filter.period = Some(period(since, until, clock::wall())?);
        }
        if filter.terms != MatchSpec::default() {
            let compiled = RequestFilter::compile(filter.terms.clone());
            let compiled = compiled.map_err(|it| bad_request(format!("filter: {}", it.fault)))?;
            filter.request = Some(compiled);
        }
        Ok(filter)
    }

    /// Whether everything but the period selects the event.
    pub(super) fn matches(&self, event: &EventView<'_>) -> bool {
        let nobody = UserInfo::default();
        let user = event.user.unwrap_or(&nobody);
        let is_long_running = event.info.is_some_and(|it| it.is_long_running());
        // The audit log also has the start of a large response, which would appear twice here.
        let is_repeated = event.stage == EventStage::Started
            && event.code != StatusCode::SWITCHING_PROTOCOLS
            && !is_long_running;
        // The duration of a watch says nothing about the server.
        let is_slower = |limit| !is_long_running && event.took > limit;
        !is_repeated
            && (!self.only_rejected || event.refused_by.is_some())
            && self.slower_than.is_none_or(is_slower)
            && allows(&self.codes, |codes| codes.contains(&event.code))
            && allows(&self.clusters, |name| event.cluster == Some(name.as_str()))
            && allows(&self.endpoints, |url| event.endpoint == Some(url.as_str()))
            && allows(&self.buckets, |name| buckets(event).any(|it| it == name))
            && allows(&self.rules, |name| has_rule(event, name))
            && self.request.as_ref().is_none_or(|filter| {
                let info = event.info;
                info.is_some_and(|info| filter.matches(info, user, event.agent))
            })
    }

    /// Rejects a term that can match nothing, as a trip does. Its tap would look like a quiet gateway.
    pub(super) fn ensure_matchable(&self, handles: &AdminHandles) -> Result<(), Refusal> {
        let terms = &self.terms;
        let control = &handles.control;
        let problem = control.unmatchable_term(&terms.verbs, &terms.resources);
        problem.map_or(Ok(()), |problem| Err(bad_request(problem)))
    }

    /// Describes the first of its endpoints that the gateway does not have now.
    pub(super) fn unknown_endpoint(&self, handles: &AdminHandles) -> Option<String> {
        let endpoints = (handles.endpoints)();
        let rows = endpoints.as_array().into_iter().flatten();
        let urls = rows.filter_map(|row| row.get("endpoint")?.as_str());
        let known = Vec::from_iter(urls.map(str::to_owned));
        let url = self.endpoints.iter().find(|url| !known.contains(url))?;
        Some(BreakerError::unknown("endpoint", url, known).to_string())
    }
}

/// An empty list allows everything.
fn allows<T>(list: &[T], is_match: impl FnMut(&T) -> bool) -> bool {
    list.is_empty() || list.iter().any(is_match)
}

fn buckets<'a>(event: &EventView<'a>) -> impl Iterator<Item = &'a str> {
    event.bucket.into_iter().flat_map(|list| list.split(' '))
}

/// Whether that rule decided, or counted the request. `lists` also stands for `limits/lists`.
fn has_rule(event: &EventView<'_>, name: &str) -> bool {
    let counting = buckets(event).filter_map(|bucket| bucket.split(',').next());
    let mut rules = event.rule.into_iter().chain(counting);
    rules.any(|rule| {
        let before = rule.strip_suffix(name);
        before.is_some_and(|it| it.is_empty() || it.ends_with('/'))
    })
}

/// Reads a time as that since the Unix epoch. No log reaches back further.
fn time(field: &str, text: &str) -> Result<Duration, Refusal> {
    let time = query::time(field, text)?;
    let time = time.ok_or_else(|| bad_request(format!("{field}: write a time or an age")))?;
    Ok(time.as_duration().try_into().unwrap_or_default())
}

fn period(
    since: Option<Duration>,
    until: Option<Duration>,
    now: Duration,
) -> Result<Period, Refusal> {
    let since = since.unwrap_or_default();
    if since > now {
        let now = sluice_core::text::timestamp(now.as_secs());
        let message = format!("since: that is in the future; the gateway's time is {now}");
        return Err(bad_request(message));
    }
    match until.unwrap_or(now) {
        until if until < since => Err(bad_request("until: that is before since; swap them")),
        until => Ok(since..=until),
    }
}

/// Reads `429` or `5xx`.
fn codes(text: &str) -> Result<RangeInclusive<u16>, Refusal> {
    let range = match text.strip_suffix("xx") {
        Some(class) => class
            .parse::<u8>()
            .ok()
            .map(u16::from)
            .map(|it| it * 100..=it * 100 + 99),
        None => text.parse().ok().map(|code| code..=code),
    };
    let range = range.filter(|it| (100..600).contains(it.start()));
    range.ok_or_else(|| bad_request(format!("code: {text:?} is invalid; write 429 or 5xx")))
}
