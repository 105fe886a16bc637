//! Turns the response of each admin route into the lines of a section.

use std::collections::BTreeMap;
use std::time::Duration;

use indicatif::{BinaryBytes, HumanDuration};
use serde::Deserialize;
use serde_json::Value;
use sluice_cache::{AuthorizationStatus, FeedStatus, ObservingStatus};
use sluice_core::runtime::clock;
use sluice_core::text::plural;
use sluice_observe::profile::Traffic;
use sluice_observe::report::LargeResource;
use sluice_policy::overload;

use super::{Cause, Line, Problem, Readiness, SectionName, mass_deletions};
use crate::breakers::BreakerItem;
use crate::overload::etcd_line;
use crate::replicas::partial_origin;
use crate::report::large_resource_text;

/// With less room, one burst of writes fills etcd before its growth has been measured.
const ETCD_PERCENT_MAX: u64 = 90;

#[derive(Deserialize)]
pub(super) struct List<T> {
    items: Vec<T>,
}

/// The rows of a list, each with the replicas that have it unless all do.
fn rows<'a, T: Deserialize<'a>>(
    list: &'a Value,
) -> impl Iterator<Item = serde_json::Result<(T, String)>> {
    let rows = sluice_kube::fields::items(list, "/items").iter();
    rows.map(|row| Ok((T::deserialize(row)?, partial_origin(list, row))))
}

pub(super) fn problems(list: &Value) -> Vec<(SectionName, Line)> {
    let lines = rows::<Problem>(list).map(|row| match row {
        Ok((Problem { section, mut line }, origin)) => {
            line.text += &origin;
            (section, line)
        }
        Err(error) => (SectionName::Replicas, Line::unreadable(&error)),
    });
    lines.chain(mass_deletions::notes(list)).collect()
}

/// Takes servers with their versions, and names the servers only if those differ.
fn versions<'a>(all: impl Iterator<Item = (&'a str, Option<&'a str>)>) -> String {
    let mut names: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, version) in all {
        let version = version.unwrap_or("unknown");
        names.entry(version).or_default().push(name);
    }
    let texts = names.iter().map(|(version, servers)| match names.len() {
        1 => format!(", version {version}"),
        _ => format!("; version {version} on {}", servers.join(", ")),
    });
    texts.collect()
}

/// `missing` describes the replicas that a response does not cover.
pub(super) fn replicas(all: &[Readiness], mut missing: Vec<String>) -> Vec<Line> {
    let fix = "read that replica's log, and check its address and credentials";
    let unready = all
        .iter()
        .filter_map(|it| Some(format!("{}: {}", it.name, it.problem.as_ref()?)));
    let unready: Vec<_> = unready.collect();
    let count = format!("{} of {} ready", all.len() - unready.len(), all.len());
    let versions = versions(all.iter().map(|it| (&*it.name, it.version.as_deref())));
    let count = Line::new(!unready.is_empty(), count + &versions);
    // `/readyz` needs no credentials, so a ready replica can still have rejected ours.
    missing.dedup();
    let problems = if unready.is_empty() { missing } else { unready };
    let problems = problems.into_iter().map(|text| Line::problem(text, fix));
    std::iter::once(count).chain(problems).collect()
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Endpoint {
    cluster: String,
    endpoint: String,
    probe: String,
    probe_fault: Option<String>,
    probe_fix: Option<String>,
    version: Option<String>,
}

/// Endpoints that are ejected or drained appear among the breakers.
pub(super) fn apiservers(list: List<Endpoint>) -> Vec<Line> {
    let all = list.items.len();
    let is_down = |row: &Endpoint| !matches!(row.probe.as_str(), "ready" | "unjudged");
    let up = list.items.iter().filter(|row| !is_down(row));
    // Gateways of earlier releases report none.
    let has_versions = up.clone().any(|row| row.version.is_some());
    let up = up.filter(|_| has_versions);
    let versions = versions(up.map(|row| (&*row.endpoint, row.version.as_deref())));
    let down = list.items.into_iter().filter(is_down).map(|row| {
        let why = row
            .probe_fault
            .map(|why| format!(": {why}"))
            .unwrap_or_default();
        let check = "run `sluice check --live`, which names the cause";
        Line::problem(
            format!("{} of {} is {}{why}", row.endpoint, row.cluster, row.probe),
            row.probe_fix.as_deref().unwrap_or(check),
        )
    });
    let mut lines: Vec<_> = down.collect();
    let ready = all - lines.len();
    if all > 0 {
        let count = format!("{ready} of {all} ready{versions}");
        lines.insert(0, Line::new(ready < all, count));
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

pub(super) fn reload(config: Config, may_restart: bool) -> Vec<Line> {
    let age = config
        .loaded_at
        .map(|at| clock::wall().as_secs().saturating_sub(at));
    let age = age.map(|seconds| {
        format!(
            ", loaded {} ago",
            HumanDuration(Duration::from_secs(seconds))
        )
    });
    let active = format!("rules {}{}", config.rules_digest, age.unwrap_or_default());
    let mut lines = vec![Line::new(false, active)];
    if let Some(error) = config.last_error {
        let fix = "correct the files; until then, the last good rules stay active";
        lines.push(Line::problem(format!("failed: {error}"), fix));
    }
    if config.rules_differ {
        lines.push(Line::problem(
            "the replicas have different rule files",
            "give each the same files, as `sluice push` does",
        ));
    }
    if config.restart_needed {
        let fix = if may_restart {
            "restart to apply it"
        } else {
            "do not restart until this section has no other problem"
        };
        lines.push(Line::problem(
            "the configuration file or its audit policy has changed",
            fix,
        ));
    }
    lines
}

pub(super) fn breakers(list: &Value) -> Vec<Line> {
    let line = |(item, origin): (BreakerItem, String)| {
        let filter = Some(item.filter_text()).filter(|text| !text.is_empty());
        let filter = filter.map(|text| format!(" ({text})")).unwrap_or_default();
        let spared = if item.spares_heartbeats() {
            " plus Lease renewals"
        } else {
            ""
        };
        let row = item.row;
        let fix = match (row.by.is_empty(), origin.is_empty()) {
            (true, _) => "it closes by itself once requests succeed again",
            (false, true) if row.phase == "ramp" => {
                "wait for the ramp to end, or run `sluice breaker reset`"
            }
            (false, true) => {
                "once the cause is gone, run `sluice breaker ramp` or `sluice breaker reset`"
            }
            (false, false) => "repeat the trip or the reset with the addresses of all replicas",
        };
        let text = format!(
            "{} {}{filter} admits {}%{spared}: {}{origin}",
            row.scope, row.name, row.admitting_percent, row.reason
        );
        // A breaker that a failing cluster or apiserver has opened is no trip.
        let is_trip = !row.by.is_empty() || row.scope == "client";
        Line::problem(text, fix).with_cause(is_trip.then_some(Cause::Trip))
    };
    let lines = rows(list).map(|row| row.map_or_else(|error| Line::unreadable(&error), line));
    lines.collect()
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Cache {
    items: Vec<FeedStatus>,
    authorization: Vec<AuthorizationStatus>,
    observing: Vec<ObservingStatus>,
}

pub(super) fn cache(cache: Cache) -> Vec<Line> {
    let mut lines = Vec::new();
    let mut bytes = 0;
    let mut mismatches = 0;
    let all = cache.items.len();
    for feed in cache.items {
        bytes += feed.held_bytes + feed.history_bytes + feed.compressed_bytes;
        mismatches += feed.mismatches;
        if feed.state != "ready" {
            let is_stuck =
                !feed.is_dispensable() && (feed.state != "loading" || feed.error.is_some());
            let why = feed.error.map(|why| format!(": {why}")).unwrap_or_default();
            let text = format!("{}/{} is {}{why}", feed.cluster, feed.resource, feed.state);
            let fix = "its reads are forwarded; check the apiservers, the gateway's permissions and the cache's memory";
            lines.push(if is_stuck {
                Line::problem(text, fix)
            } else {
                Line::new(false, text)
            });
        }
    }
    if all > 0 {
        let ready = all - lines.len();
        let feeds = plural(all as u64, "feed");
        let text = format!("{ready} of {feeds} ready, {}", BinaryBytes(bytes));
        let is_stuck = lines.iter().any(|line| line.needs_attention);
        lines.insert(0, Line::new(is_stuck, text));
    }
    for status in cache
        .authorization
        .into_iter()
        .filter(AuthorizationStatus::is_fallback)
    {
        let why = status.error.unwrap_or_default();
        let text = format!(
            "local authorization of {} is suspended: {why}",
            status.cluster
        );
        let fix = "remove `authorization` from the CachePolicy, unless the apiservers use exactly Node and RBAC";
        lines.push(Line::problem(text, fix));
    }
    // These are totals that only a restart clears, and the cache has already corrected itself.
    let observed = cache.observing.iter().map(|status| &status.comparisons);
    mismatches += observed
        .map(|it| it.result_differences + it.decision_differences)
        .sum::<u64>();
    if mismatches > 0 {
        let text = format!(
            "differed from an apiserver {} since the start",
            plural(mismatches, "time")
        );
        lines.push(Line::new(false, text).with_fix("the gateway's log has each difference"));
    }
    lines
}

pub(super) fn etcd(list: List<overload::Status>, largest: &[LargeResource]) -> Vec<Line> {
    let line = |status: overload::Status| {
        let etcd = status.etcd?;
        let text = format!("{}: {}", status.cluster, etcd_line(&etcd).trim_end());
        let sizes = etcd.size_bytes.zip(etcd.quota_bytes);
        let percent = sizes.and_then(|(size, quota)| size.saturating_mul(100).checked_div(quota));
        let mut line = match percent {
            Some(percent @ ETCD_PERCENT_MAX..) => {
                let fix = "delete objects that have piled up, compact and defragment etcd, or raise its quota and spec.etcd.quota; `sluice top` names the writers";
                Line::problem(format!("{text}; {percent}% of the quota is used"), fix)
            }
            _ if !etcd.needs_attention() => Line::new(false, text),
            None => Line::problem(text, "let the gateway read the apiservers' /metrics"),
            Some(_) => Line::problem(text, "find the writer with `sluice top`, and stop it"),
        };
        if line.needs_attention {
            let own = largest.iter().filter(|it| it.cluster == status.cluster);
            line.text
                .extend(own.map(|it| format!("\nlarge: {}", large_resource_text(it))));
        }
        Some(line)
    };
    list.items.into_iter().filter_map(line).collect()
}

pub(super) fn overload(list: List<overload::Status>) -> Vec<Line> {
    let queues = list.items.iter().filter_map(super::overload::line);
    let memory = list.items.iter().flat_map(super::memory::lines);
    queues.chain(memory).collect()
}

/// Any one client can cause each of these, so none needs attention.
pub(super) fn clients(traffic: Traffic) -> Vec<Line> {
    let anomalies = traffic.anomalies.into_iter();
    let anomalies =
        anomalies.map(|it| format!("{} {}; see `sluice top`", it.client, it.anomaly.reason));
    let rejected = Some(traffic.rejected_per_second).filter(|rate| *rate > 1.0);
    let rejected = rejected
        .map(|rate| format!("{rate:.0} requests/s are rejected; see `sluice tap --rejected`"));
    let latency = traffic
        .recent
        .points
        .last()
        .and_then(|point| point.latency_seconds);
    let slow = latency.map(|[.., p99]| p99).filter(|p99| *p99 > 1.0);
    let slow =
        slow.map(|p99| format!("the p99 latency is {p99:.1} s; see `sluice tap --slower-than 1s`"));
    let all = rejected.into_iter().chain(slow).chain(anomalies);
    all.map(|text| Line::new(false, text)).collect()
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
    let used = BinaryBytes(store.in_use_bytes);
    let quota = BinaryBytes(store.quota_bytes);
    let size = format!("the metastore uses {used} of {quota}");
    let size = if store.full {
        Line::problem(
            size + ", and is full",
            "delete objects, free its disk, or raise metastore.quotaBytes",
        )
    } else {
        Line::new(false, size)
    };
    let fix = "check its disk or engine, and read docs/troubleshooting.md before you restart it";
    let replica = store.replica.and_then(|replica| {
        let url = replica.url;
        let problem = replica.problem?;
        Some(format!("the replica at {url} cannot serve: {problem}"))
    });
    std::iter::once(size)
        .chain(
            store
                .failure
                .or(replica)
                .map(|text| Line::problem(text, fix)),
        )
        .collect()
}
