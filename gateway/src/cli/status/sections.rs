//! Turns the response of each admin route into the lines of `sluice status`.

use indicatif::BinaryBytes;
use serde::Deserialize;
use sluice_cache::FeedStatus;
use sluice_core::runtime::clock;
use sluice_policy::overload;

use super::Line;
use crate::admin::BreakerItem;
use crate::cli::audit_files::plural;
use crate::cli::breaker::span;
use crate::cli::overload::etcd_line;

/// Fewer 5xx responses than this in five minutes are normal, as when an apiserver restarts.
const SERVER_ERRORS_MIN: u64 = 10;

#[derive(Deserialize)]
pub(super) struct List<T> {
    items: Vec<T>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Endpoint {
    cluster: String,
    endpoint: String,
    probe: String,
    probe_fault: Option<String>,
}

/// Endpoints that are ejected or drained appear among the breakers.
pub(super) fn apiservers(list: List<Endpoint>) -> Vec<Line> {
    let all = list.items.len();
    let is_down = |row: &Endpoint| !matches!(row.probe.as_str(), "ready" | "unjudged");
    let down = list.items.into_iter().filter(is_down).map(|row| {
        let why = row
            .probe_fault
            .map(|why| format!(": {why}"))
            .unwrap_or_default();
        Line::problem(format!(
            "{} of {} is {}{why}",
            row.endpoint, row.cluster, row.probe
        ))
    });
    let mut lines: Vec<_> = down.collect();
    let ready = all - lines.len();
    if all > 0 {
        lines.insert(0, Line::new(ready < all, format!("{ready} of {all} ready")));
    }
    lines
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Config {
    rules_digest: String,
    loaded_at: Option<u64>,
    last_error: Option<String>,
    restart_needed: bool,
    rules_differ: bool,
}

pub(super) fn reload(config: Config) -> Vec<Line> {
    let age = config
        .loaded_at
        .map(|at| clock::wall().as_secs().saturating_sub(at));
    let age = age.map(|seconds| format!(", loaded {} ago", span(seconds)));
    let active = format!("rules {}{}", config.rules_digest, age.unwrap_or_default());
    let mut lines = vec![Line::info(active)];
    lines.extend(
        config
            .last_error
            .map(|error| Line::problem(format!("failed: {error}"))),
    );
    if config.rules_differ {
        lines.push(Line::problem("the replicas have different rule files"));
    }
    if config.restart_needed {
        lines.push(Line::problem(
            "the configuration file has changed; restart to apply it",
        ));
    }
    lines
}

pub(super) fn breakers(list: List<BreakerItem>) -> Vec<Line> {
    let line = |item: BreakerItem| {
        let filter = Some(item.filter_text()).filter(|text| !text.is_empty());
        let filter = filter.map(|text| format!(" ({text})")).unwrap_or_default();
        let row = item.row;
        Line::problem(format!(
            "{} {}{filter} admits {}%: {}",
            row.scope, row.name, row.admitting_percent, row.reason
        ))
    };
    list.items.into_iter().map(line).collect()
}

pub(super) fn cache(list: List<FeedStatus>) -> Vec<Line> {
    let (mut lines, mut bytes, all) = (Vec::new(), 0, list.items.len());
    for feed in list.items {
        bytes += feed.held_bytes + feed.history_bytes + feed.compressed_bytes;
        if feed.state != "ready" {
            let is_stuck = feed.state != "loading" || feed.error.is_some();
            let why = feed.error.map(|why| format!(": {why}")).unwrap_or_default();
            let text = format!("{}/{} is {}{why}", feed.cluster, feed.resource, feed.state);
            lines.push(Line::new(is_stuck, text));
        }
    }
    if all > 0 {
        let (ready, feeds) = (all - lines.len(), plural(all as u64, "feed"));
        let text = format!("{ready} of {feeds} ready, {}", BinaryBytes(bytes));
        let is_stuck = lines.iter().any(|line| line.needs_attention);
        lines.insert(0, Line::new(is_stuck, text));
    }
    lines
}

pub(super) fn etcd(list: List<overload::Status>) -> Vec<Line> {
    let line = |status: overload::Status| {
        let etcd = status.etcd?;
        let text = format!("{}: {}", status.cluster, etcd_line(&etcd).trim_end());
        Some(Line::new(etcd.needs_attention(), text))
    };
    list.items.into_iter().filter_map(line).collect()
}

pub(super) fn overloaded(list: List<overload::Status>) -> Vec<Line> {
    let overloaded = list.items.into_iter().filter(|status| status.overloaded);
    let line = |cluster| Line::problem(format!("{cluster} is overloaded; see `sluice overload`"));
    overloaded.map(|status| line(status.cluster)).collect()
}

#[derive(Deserialize)]
pub(super) struct Metastore {
    store: Option<Store>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Store {
    failure: Option<String>,
    full: bool,
    in_use_bytes: u64,
    quota_bytes: u64,
    replica: Option<StoreReplica>,
}

#[derive(Deserialize)]
struct StoreReplica {
    url: String,
    problem: Option<String>,
}

pub(super) fn metastore(metastore: Metastore) -> Vec<Line> {
    let Some(store) = metastore.store else {
        return Vec::new();
    };
    let (used, quota) = (
        BinaryBytes(store.in_use_bytes),
        BinaryBytes(store.quota_bytes),
    );
    let full = if store.full { ", and is full" } else { "" };
    let size = Line::new(
        store.full,
        format!("the metastore uses {used} of {quota}{full}"),
    );
    let replica = store.replica.and_then(|replica| {
        let (url, problem) = (replica.url, replica.problem?);
        Some(format!("the replica at {url} cannot serve: {problem}"))
    });
    std::iter::once(size)
        .chain(store.failure.or(replica).map(Line::problem))
        .collect()
}

#[derive(Deserialize)]
pub(super) struct UpstreamError {
    cluster: String,
    code: u16,
    cause: String,
    count: u64,
}

#[derive(Deserialize)]
pub(super) struct Errors {
    items: Vec<UpstreamError>,
    unverified: Option<u64>,
}

pub(super) fn errors(list: Errors) -> Vec<Line> {
    let failures = list.items.iter().filter(|error| error.code >= 500);
    let is_failing = failures.map(|error| error.count).sum::<u64>() >= SERVER_ERRORS_MIN;
    let line = |error: UpstreamError| {
        let text = format!(
            "{} x {} from {}: {}",
            error.count, error.code, error.cluster, error.cause
        );
        Line::new(is_failing && error.code >= 500, text)
    };
    let unverified = list.unverified.filter(|count| *count > 0).map(|count| {
        let text = format!("{count} x unverified caller: its review failed or timed out");
        Line::new(count >= SERVER_ERRORS_MIN, text)
    });
    unverified
        .into_iter()
        .chain(list.items.into_iter().map(line))
        .collect()
}
