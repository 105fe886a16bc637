//! The spans of a request: one server span with children.
//!
//! ```text
//! list pods                       cluster, rule, endpoint, attempts, code, audit id
//!   authn | match | limit wait    the last only if it waited in a queue
//!   connect | upstream            per attempt: until connected, until response headers
//!   body                          from the response headers to the last byte
//!   tunnel                        instead of body, until both sides have closed
//! ```
//! The span of a tunnel lasts until it closes, as for any stream. Its establishment is an event,
//! and its attempts are exported at once, so that a long session is visible before it ends. User
//! and object names are omitted, because more people read traces than the audit log; the audit id
//! links the two.

use std::time::Instant;

use http::StatusCode;
use opentelemetry::KeyValue;
use opentelemetry::trace::SpanKind;
use sluice_observe::audit::Event;
use sluice_observe::telemetry::RequestSpan;
use sluice_proxy::forward::Attempt;

pub(super) const AUTHN: &str = "authn";
pub(super) const MATCH: &str = "match";
pub(super) const LIMIT_WAIT: &str = "limit wait";
const CONNECT: &str = "connect";
const UPSTREAM: &str = "upstream";
const BODY: &str = "body";
const TUNNEL: &str = "tunnel";
const TUNNEL_READY: &str = "tunnel ready";

pub(super) fn part(span: &RequestSpan, name: &'static str, from: Instant, to: Instant) {
    span.part(name, SpanKind::Internal, (from, to), Vec::new(), None);
}

/// Records that the tunnel is established.
pub(super) fn tunnel_ready(span: &RequestSpan, now: Instant) {
    span.event(TUNNEL_READY, now);
}

/// Records one attempt, which `before` others preceded.
pub(super) fn attempt(span: &RequestSpan, attempt: Attempt, before: u32) {
    let Attempt {
        endpoint,
        began,
        connected,
        over,
        code,
        fault,
    } = attempt;
    let facts = || vec![KeyValue::new("sluice.endpoint", endpoint.to_string())];
    let mut last = facts();
    if let Some(code) = code {
        let code = KeyValue::new("http.response.status_code", i64::from(code));
        last.push(code);
    }
    if before > 0 {
        let before = KeyValue::new("http.request.resend_count", i64::from(before));
        last.push(before);
    }
    let fault = fault.map(|fault| {
        let kind = match code {
            Some(code) => code.to_string(),
            None => fault.kind.to_owned(),
        };
        last.push(KeyValue::new("error.type", kind));
        fault.text
    });
    let Some(connected) = connected else {
        return span.part(CONNECT, SpanKind::Internal, (began, over), last, fault);
    };
    span.part(
        CONNECT,
        SpanKind::Internal,
        (began, connected),
        facts(),
        None,
    );
    span.part(UPSTREAM, SpanKind::Client, (connected, over), last, fault);
}

/// Ends the span with the attributes of the audit event.
pub(super) fn end(span: &RequestSpan, event: &Event, (began, now): (Instant, Instant)) {
    let number = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
    let facts = &event.facts;
    let attributes = [
        ("sluice.cluster", facts.cluster.as_deref()),
        ("sluice.rule", facts.rule.as_deref()),
        ("sluice.endpoint", facts.endpoint.as_deref()),
        ("sluice.refused_by", facts.refused_by),
    ];
    for (key, value) in attributes {
        if let Some(value) = value {
            span.fact(key, value.to_owned());
        }
    }
    span.fact("sluice.audit_id", event.id.to_string());
    span.fact("http.response.status_code", i64::from(event.code));
    span.fact("http.response.body.size", number(event.sent));
    if facts.attempts > 0 {
        span.fact("sluice.attempts", i64::from(facts.attempts));
    }
    let mut name = "request".to_owned();
    if let Some(info) = &event.info {
        // Truncated to the longest valid name: any client chooses it, and spans wait in a queue.
        name = format!("{} {:.127}", info.verb_name(), resource_name(info));
        span.fact("k8s.verb", info.verb_name().to_owned());
        if !info.namespace().is_empty() {
            span.fact("k8s.namespace.name", format!("{:.63}", info.namespace()));
        }
    }
    let rest = (began + event.head_took, now);
    if event.code == StatusCode::SWITCHING_PROTOCOLS {
        let facts = vec![
            KeyValue::new("sluice.tunnel.bytes_up", number(event.taken)),
            KeyValue::new("sluice.tunnel.bytes_down", number(event.sent)),
            KeyValue::new("sluice.tunnel.end", facts.tunnel_end.unwrap_or("unknown")),
        ];
        span.part(TUNNEL, SpanKind::Internal, rest, facts, None);
    } else {
        part(span, BODY, rest.0, rest.1);
    }
    let fault = if event.broken {
        Some("the response was cut off")
    } else {
        (event.code >= 500).then_some("the response is an error")
    };
    span.end(name, fault, now);
}

/// The resource, or `path` for a non-resource request, since paths are unbounded.
fn resource_name(info: &sluice_core::request::RequestInfo) -> String {
    match (info.resource(), info.subresource()) {
        ("", _) => "path".to_owned(),
        (resource, "") => resource.to_owned(),
        (resource, subresource) => format!("{resource}/{subresource}"),
    }
}
