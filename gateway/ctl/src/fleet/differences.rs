//! Finds what should be equal on all replicas but is not, so that a merged response hides nothing.

use serde::Deserialize as _;
use serde_json::Value;
use sluice_cache::FeedStatus;

use super::merge::Part;

/// A replica with other rules altogether must not bury the output.
const SENTENCES_MAX: usize = 20;

/// What to call a row, the field that holds the rows, and the fields of a row that are compared.
/// Without the first field the response itself is the row, and without the others the whole row is
/// compared. `a/b` is the field `b` of the object, or of each object, in the field `a`.
type Compared = (&'static str, &'static str, &'static [&'static str]);

/// Breakers, guards and the bin name the replicas of each row, and traffic is expected to differ.
fn compared(route: &str) -> &'static [Compared] {
    match route {
        "cache" => &[
            (
                "feed",
                "items",
                &["cluster", "resource", "version", "encoding", "state"],
            ),
            (
                "local authorization",
                "authorization",
                &["cluster", "state"],
            ),
        ],
        "config" => &[("rules digest", "", &["rulesDigest"])],
        "endpoints" => &[(
            "endpoint",
            "items",
            &["cluster", "endpoint", "probe", "breaker"],
        )],
        "explain" => &[
            ("cluster", "", &["cluster"]),
            ("lane", "", &["lane"]),
            ("breaker", "breakers", &["scope", "name", "phase"]),
            (
                "rule",
                "rules",
                &[
                    "rule",
                    "mode",
                    "rate/limit",
                    "rate/burst",
                    "volumes/limit",
                    "concurrency/limit",
                    "sendTo",
                ],
            ),
            ("guard", "guards", &["name", "mode", "latched"]),
            ("backend", "", &["backend"]),
            ("endpoint", "endpoints", &["endpoint", "available"]),
            ("verdict", "", &["verdict"]),
        ],
        "flows" => &[("rule", "items", &["cluster", "rule"])],
        "guards" => &[("shared guard state of", "shared", &[])],
        "metastore" => &[(
            "metastore",
            "",
            &["store/full", "store/failure", "store/replica/problem"],
        )],
        "overload" => &[("overload policy of", "items", &["cluster", "mode"])],
        "report" => &[("feature", "features", &["cluster", "feature", "mode"])],
        _ => &[],
    }
}

/// A sentence for each row that only some replicas have.
pub(super) fn find(route: &str, responses: &[Part<'_>]) -> Vec<String> {
    let mut sentences = Vec::new();
    for &(label, field, keys) in compared(route) {
        let rows = responses
            .iter()
            .map(|part| (part.replica, rows(route, part.value, field, keys)));
        let rows: Vec<(&str, Vec<String>)> = rows.collect();
        for row in rows.iter().flat_map(|(_, own)| own) {
            let names = |has_row: bool| {
                let replicas = rows.iter().filter(|(_, own)| own.contains(row) == has_row);
                Vec::from_iter(replicas.map(|(replica, _)| *replica)).join(", ")
            };
            let with = names(true);
            let without = names(false);
            let sentence =
                format!("replicas differ: {label} {row} on {with}, but not on {without}");
            if !without.is_empty() && !sentences.contains(&sentence) {
                sentences.push(sentence);
            }
        }
    }
    if sentences.len() > SENTENCES_MAX {
        let more = sentences.split_off(SENTENCES_MAX).len();
        sentences.push(format!("replicas differ in {more} more ways"));
    }
    sentences
}

/// Each replica starts the feeds that its own clients need, so only one that fails is a difference.
fn follows_traffic(route: &str, row: &Value) -> bool {
    let state = super::merge::text(row, "state");
    let is_dispensable = || FeedStatus::deserialize(row).is_ok_and(|feed| feed.is_dispensable());
    route == "cache" && (matches!(state, "ready" | "loading") || is_dispensable())
}

fn rows(route: &str, response: &Value, field: &str, keys: &[&str]) -> Vec<String> {
    let rows = match field {
        "" => std::slice::from_ref(response),
        _ => super::merge::list(response, field),
    };
    let describe = |row: &Value| {
        let words = keys.iter().flat_map(|key| describe_field(row, key));
        let words = row.as_str().map(str::to_owned).into_iter().chain(words);
        Vec::from_iter(words).join(" ")
    };
    let compared = rows.iter().filter(|row| !follows_traffic(route, row));
    let described = compared.map(describe);
    described.filter(|it| !it.is_empty()).collect()
}

/// A word for each value at `path`.
fn describe_field(object: &Value, path: &str) -> Vec<String> {
    let (name, rest) = path.split_once('/').unwrap_or((path, ""));
    let values = match object.get(name) {
        None | Some(Value::Null) => return Vec::new(),
        Some(Value::Array(values)) => values.as_slice(),
        Some(value) => std::slice::from_ref(value),
    };
    let describe = |value: &Value| match value {
        _ if !rest.is_empty() => describe_field(value, rest),
        Value::String(text) => vec![text.clone()],
        other => vec![format!("{name}={other}")],
    };
    values.iter().flat_map(describe).collect()
}
