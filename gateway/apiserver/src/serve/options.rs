//! Parses and validates query parameters.

use std::num::NonZeroU64;
use std::time::Duration;

use sluice_core::request::RequestInfo;
use sluice_core::status::Refusal;
use sluice_metastore::Revision;

use super::Call;
use crate::errors::{self, Cause};
use crate::selectors::Selectors;
use crate::storage::{ListOptions, VersionMatch};

/// The cap on `timeoutSeconds`. It exceeds any connection's lifetime, but cannot overflow an
/// `Instant`.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// The validated options of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WatchOptions {
    /// The revision to start after, or `None` for the current one.
    pub(crate) version: Option<Revision>,
    /// Whether to send the existing objects first.
    pub(crate) initial: bool,
    /// Whether a bookmark marks the end of those initial events.
    pub(crate) marks_end: bool,
    /// Whether the client allows bookmarks.
    pub(crate) bookmarks: bool,
    /// The client's `timeoutSeconds`.
    pub(crate) timeout: Option<Duration>,
}

/// Parses the label and field selectors.
pub(crate) fn selectors(call: &Call<'_>) -> Result<Selectors, Refusal> {
    let labels = call.query("labelSelector");
    let fields = call.query("fieldSelector");
    Selectors::parse(call.kind, &labels, &fields)
}

/// Parses `dryRun`, which must be empty or `All`.
pub(crate) fn dry_run(value: &str) -> Result<bool, Refusal> {
    match value {
        "" => Ok(false),
        "All" => Ok(true),
        other => Err(errors::bad_request(format!(
            "invalid dryRun \"{other}\": use All"
        ))),
    }
}

/// The minimum resource version for a get. `None` if it is unset or 0.
pub(crate) fn get_version(info: &RequestInfo) -> Result<Option<Revision>, Refusal> {
    let version = parse_version(info.resource_version())?;
    Ok(version.filter(|v| *v != Revision::ZERO))
}

pub(crate) fn list(info: &RequestInfo) -> Result<ListOptions, Refusal> {
    if let Some(error) = info.query_error() {
        return Err(errors::bad_request(error));
    }
    let version = info.resource_version();
    let token = info.continue_token();
    let matching = info.resource_version_match();
    let mut causes = Vec::new();
    if info.send_initial_events().is_some() {
        let why = "sendInitialEvents is forbidden for list";
        causes.push(Cause::forbidden("sendInitialEvents", why));
    }
    let field = "resourceVersionMatch";
    if !matching.is_empty() {
        if version.is_empty() {
            let why = "resourceVersionMatch is forbidden unless resourceVersion is provided";
            causes.push(Cause::forbidden(field, why));
        }
        if !token.is_empty() {
            let why = "resourceVersionMatch is forbidden when continue is provided";
            causes.push(Cause::forbidden(field, why));
        }
        match matching {
            "Exact" if version == "0" => {
                let why = "resourceVersionMatch Exact is forbidden for resourceVersion 0";
                causes.push(Cause::forbidden(field, why));
            }
            "Exact" | "NotOlderThan" => {}
            other => causes.push(unsupported_match(other, "\"Exact\", \"NotOlderThan\"")),
        }
    }
    refuse(&causes)?;
    Ok(ListOptions {
        version: parse_version(version)?,
        version_match: match matching {
            "Exact" => VersionMatch::Exact,
            "NotOlderThan" => VersionMatch::NotOlderThan,
            _ => VersionMatch::Unset,
        },
        limit: info
            .limit()
            .map(NonZeroU64::get)
            .map(|n| usize::try_from(n).unwrap_or(usize::MAX)),
        token: token.to_owned(),
    })
}

pub(crate) fn watch(info: &RequestInfo) -> Result<WatchOptions, Refusal> {
    if let Some(error) = info.query_error() {
        return Err(errors::bad_request(error));
    }
    let matching = info.resource_version_match();
    let send_initial = info.send_initial_events();
    let mut causes = Vec::new();
    match (send_initial, matching) {
        (None, "") | (Some(_), "NotOlderThan") => {}
        (None, _) => {
            let why =
                "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided";
            causes.push(Cause::forbidden("resourceVersionMatch", why));
        }
        (Some(_), "") => {
            let why = "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan";
            causes.push(Cause::forbidden("resourceVersionMatch", why));
        }
        (Some(_), other) => causes.push(unsupported_match(other, "\"NotOlderThan\"")),
    }
    if send_initial.is_some() && !info.continue_token().is_empty() {
        let why = "continue is forbidden when sendInitialEvents is provided";
        causes.push(Cause::forbidden("continue", why));
    }
    let text = info.resource_version();
    let Ok(version) = parse_version(text) else {
        causes.push(Cause::invalid("resourceVersion", text, "must be a number"));
        return Err(invalid("ListOptions", &causes));
    };
    refuse(&causes)?;
    let version = version.filter(|v| *v != Revision::ZERO);
    Ok(WatchOptions {
        version,
        initial: send_initial.unwrap_or(version.is_none()),
        marks_end: send_initial == Some(true) && info.allow_watch_bookmarks(),
        bookmarks: info.allow_watch_bookmarks(),
        timeout: info
            .timeout_seconds()
            .filter(|s| *s > 0)
            .map(|s| Duration::from_secs(s).min(TIMEOUT_MAX)),
    })
}

fn parse_version(text: &str) -> Result<Option<Revision>, Refusal> {
    if text.is_empty() {
        return Ok(None);
    }
    // `parse` alone would accept a leading `+`.
    let is_plain = text.bytes().all(|b| b.is_ascii_digit());
    match text.parse() {
        Ok(number) if is_plain => Ok(Some(Revision::new(number))),
        _ => {
            let message = format!("invalid resourceVersion \"{text}\": must be a number");
            Err(errors::bad_request(message))
        }
    }
}

fn unsupported_match(given: &str, supported: &str) -> Cause {
    errors::unsupported_value("resourceVersionMatch", &format!("\"{given}\""), supported)
}

fn refuse(causes: &[Cause]) -> Result<(), Refusal> {
    if causes.is_empty() {
        Ok(())
    } else {
        Err(invalid("ListOptions", causes))
    }
}

pub(super) fn invalid(kind: &str, causes: &[Cause]) -> Refusal {
    errors::invalid_as("meta.k8s.io", kind, "", causes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::{HeaderMap, Method};

    fn info(query: &str) -> RequestInfo {
        let uri = format!("/api/v1/pods?{query}").parse().unwrap();
        RequestInfo::parse(&Method::GET, &uri, &HeaderMap::new()).unwrap()
    }

    #[test]
    fn list_options_are_refused_as_a_kube_apiserver_refuses_them() {
        for (query, code) in [
            ("resourceVersionMatch=Exact", 422),
            ("resourceVersion=0&resourceVersionMatch=Exact", 422),
            ("resourceVersion=5&resourceVersionMatch=Some", 422),
            (
                "resourceVersion=0&resourceVersionMatch=NotOlderThan&continue=x",
                422,
            ),
            ("sendInitialEvents=true", 422),
            ("resourceVersion=x", 400),
            ("resourceVersion=%2B5", 400),
            ("limit=x", 400),
        ] {
            assert_eq!(list(&info(query)).unwrap_err().code, code, "{query}");
        }
        let ok = list(&info(
            "resourceVersion=5&resourceVersionMatch=Exact&limit=2",
        ))
        .unwrap();
        assert_eq!(ok.version, Some(Revision::new(5)));
        assert_eq!((ok.version_match, ok.limit), (VersionMatch::Exact, Some(2)));
    }

    #[test]
    fn watch_options_follow_kubernetes_semantics() {
        for query in [
            "watch=1&sendInitialEvents=true",
            "watch=1&resourceVersionMatch=NotOlderThan",
            "watch=1&sendInitialEvents=true&resourceVersionMatch=Exact",
            "watch=1&resourceVersion=x",
        ] {
            assert_eq!(watch(&info(query)).unwrap_err().code, 422, "{query}");
        }
        let of = |query: &str| {
            let options = watch(&info(query)).unwrap();
            (
                options.version.map(Revision::get),
                options.initial,
                options.marks_end,
            )
        };
        let stream = "watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan";
        assert_eq!(of("watch=1"), (None, true, false));
        assert_eq!(of("watch=1&resourceVersion=0"), (None, true, false));
        assert_eq!(of("watch=1&resourceVersion=7"), (Some(7), false, false));
        assert_eq!(of(stream), (None, true, false));
        assert_eq!(
            of(&format!("{stream}&allowWatchBookmarks=true")),
            (None, true, true)
        );
        let live = "watch=1&sendInitialEvents=false&resourceVersionMatch=NotOlderThan";
        assert_eq!(of(live), (None, false, false));
    }
}
