//! The section about failed requests.

use serde::Deserialize;
use sluice_core::text::printable;

use super::{Cause, Line};
use crate::errors::{FailingWrite, UpstreamError};

/// Fewer 5xx responses than this in five minutes are normal, as when an apiserver restarts.
const SERVER_ERRORS_MIN: u64 = 10;

/// Each of these failures can take half a minute, and controllers back off after it.
const FAILED_WRITES_MIN: u64 = 5;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Errors {
    items: Vec<UpstreamError>,
    unverified: Option<u64>,
    #[serde(default)]
    failing_writes: Vec<FailingWrite>,
}

/// Any one client can get an error from an apiserver, so one that was only forwarded is a note.
pub(super) fn lines(list: Errors) -> Vec<Line> {
    let is_own = |error: &UpstreamError| error.code >= 500 && error.api.is_none();
    let failures = list.items.iter().filter(|error| is_own(error));
    let is_failing = failures.map(|error| error.count).sum::<u64>() >= SERVER_ERRORS_MIN;
    let fix =
        "`sluice tap --code 5xx` shows the requests; this clears within 5 minutes of the last one";
    let line = |error: UpstreamError| {
        let request = error.request.as_ref().map(|text| format!(" for {text}"));
        let request = request.unwrap_or_default();
        let api = error.api.as_ref().map(|api| format!("{api} of "));
        let source = api.unwrap_or_default() + &error.cluster;
        let text = format!(
            "{} x {}{request} from {source}: {}",
            error.count, error.code, error.cause
        );
        let line = Line::new(is_failing && is_own(&error), printable(&text));
        if line.needs_attention || (error.code >= 500 && error.count >= SERVER_ERRORS_MIN) {
            return line.with_fix(fix);
        }
        line
    };
    let unverified = list.unverified.filter(|count| *count > 0).map(|count| {
        let text = format!("{count} x unverified caller: its review failed or timed out");
        Line::new(count >= SERVER_ERRORS_MIN, text)
            .with_fix("check the apiservers' authentication and admission webhooks")
    });
    let writes = list.failing_writes.iter().filter_map(failing_write);
    let recent = unverified
        .into_iter()
        .chain(list.items.into_iter().map(line));
    // Failing writes have not passed, since a success would have cleared them.
    writes
        .chain(recent.map(|line| line.with_cause(Some(Cause::RecentErrors))))
        .collect()
}

/// It needs attention only if several clients fail, since one may send what no webhook can handle.
fn failing_write(write: &FailingWrite) -> Option<Line> {
    let (cause, fix) = match &write.webhook {
        Some(name) => (
            format!("cannot call the webhook {name}"),
            "repair that webhook, or remove it from its configuration; see docs/incident.md",
        ),
        None => (
            "times out".to_owned(),
            "check the admission webhooks for that resource, then etcd; see docs/incident.md",
        ),
    };
    let text = format!(
        "{} in {} {cause}: {} failures in a row, for {}",
        write.request,
        write.cluster,
        write.count,
        write.clients.join(", ")
    );
    let line = Line::new(write.clients.len() > 1, printable(&text)).with_fix(fix);
    (write.count >= FAILED_WRITES_MIN).then_some(line)
}
