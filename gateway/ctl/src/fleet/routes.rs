//! How the responses of each admin route are merged. `docs/cli.md` has the same for users.
//!
//! Counts and rates are summed. Peaks and distinct counts cannot be, and get the highest value,
//! which is a lower bound. For percentiles the highest value is an upper bound.

use std::cmp::Reverse;

use axum::extract::Query;
use http::{StatusCode, Uri};
use serde::Deserialize;
use serde_json::Value;
use sluice_observe::profile::{LIST_LIMIT_DEFAULT, LIST_LIMIT_MAX};

use super::differences;
use super::merge::Rule::{Any, Custom, Max, Min, Object, OfHighest, Sum, Unless};
use super::merge::{
    Fields, Order, Part, Rows, Rule, column, elements, field, list, names, object, put, rows,
    states, text,
};
use super::replica::{Replica, ReplicaOutcome};

const RATES: &str = "load ratePerSecond costPerSecond bytesPerSecond storedBytesPerSecond \
    rejectedPerSecond errorsPerSecond";
const TOTALS: &str = "requests cost bytes storedBytes errors rejected wouldReject openWatches";

const POINTS: Rows = rows(
    "time",
    &[(RATES, Sum), ("latencySeconds", Max)],
    Order::Ascending("time"),
);
const RECENT: Rule = Object(&[("points", Custom(points)), ("stepSeconds", Max)]);
const HISTORY: Rows = rows(
    "time",
    &[(RATES, Sum), ("baselineLoad", Sum), ("peakLoad", Max)],
    Order::Ascending("time"),
);

const REQUESTS: Rows = rows(
    "verb group resource",
    &[
        (RATES, Sum),
        (TOTALS, Sum),
        ("sources peakPerSecond latencySeconds responseBytes", Max),
        ("lastRejectedBy", OfHighest("rejected")),
        (
            "lists",
            Object(&[("total unpaged clusterWide noSelector readThrough", Sum)]),
        ),
    ],
    Order::Descending("costPerSecond ratePerSecond cost requests"),
);
const AGENTS: Rows = rows("userAgent", &[(TOTALS, Sum)], Order::Descending("requests"));
const PODS: Rows = rows("pod node", &[(TOTALS, Sum)], Order::Descending("requests"));
const CLUSTERS: Rows = rows(
    "cluster",
    &[(RATES, Sum), (TOTALS, Sum)],
    Order::Descending("ratePerSecond requests"),
);
const WRITES: &str = "storedBytes writes";
const WRITERS: Rows = rows("client", &[(WRITES, Sum)], Order::Descending(WRITES));
const OBJECTS: Rows = rows(
    "cluster resource subresource namespace name",
    &[(WRITES, Sum), ("writers", Rule::Rows(&WRITERS))],
    Order::Descending(WRITES),
);
const CLIENT: Fields = &[
    (RATES, Sum),
    (TOTALS, Sum),
    ("sources lastSeen anomalyAcceptedAt", Max),
    ("firstSeen", Min),
    ("delaySeconds wouldDelaySeconds", Sum),
    ("userAgent topRequest", OfHighest("load")),
    ("peaks", Object(&[("lists writes reads storedBytes", Max)])),
    ("baseline", Object(&[(RATES, Sum)])),
    ("anomaly", Custom(anomaly)),
    ("rows", Rule::Rows(&REQUESTS)),
    ("userAgents", Rule::Rows(&AGENTS)),
    ("clusters", Rule::Rows(&CLUSTERS)),
    ("pods", Rule::Rows(&PODS)),
    ("objects", Rule::Rows(&OBJECTS)),
    ("recent", RECENT),
    ("history", Rule::Rows(&HISTORY)),
];
const CLIENT_ROWS: Rows = rows("client", CLIENT, Order::Descending("load cost requests"));
const CLIENTS: Fields = &[
    ("time total", Max),
    ("evicted", Sum),
    ("items", Rule::Rows(&CLIENT_ROWS)),
    ("objects", Rule::Rows(&OBJECTS)),
];

const ANOMALIES: Rows = rows(
    "client",
    &[("since", Min), ("factor", Max), ("reason", Custom(named))],
    Order::Descending("factor"),
);
const TRAFFIC: Fields = &[
    (RATES, Sum),
    (TOTALS, Sum),
    ("time clients", Max),
    ("recent", RECENT),
    ("history", Rule::Rows(&HISTORY)),
    ("anomalies", Rule::Rows(&ANOMALIES)),
    ("forecast", Custom(forecast)),
];

const BREAKERS: Rows = states(
    "scope name phase reason by verbs resources namespaces userAgents allowUsers allowGroups \
     stopAdmins heartbeats clusters sources closeWatches",
    &[
        ("refused", Sum),
        ("admittingPercent sinceSeconds remainingSeconds", Max),
    ],
);

/// The counters are each process's own. Latches and overrides may be shared, and are never summed.
const GUARD_ROWS: Rows = states(
    "cluster name kind mode",
    &[
        ("denied wouldDeny overridden", Sum),
        ("latch", Custom(latch)),
    ],
);
const OVERRIDES: Rows = states(
    "cluster action resource namespace name user grantedBy reason used",
    &[("expiresMs", Max)],
);
const DENIALS: Rows = Rows {
    order: Order::Descending("lastMs"),
    ..states(
        "cluster guard observed user action resource namespace name",
        &[("count", Sum), ("firstMs", Min), ("lastMs", Max)],
    )
};
const GUARDS: Fields = &[
    ("items", Rule::Rows(&GUARD_ROWS)),
    ("overrides", Rule::Rows(&OVERRIDES)),
    ("denials", Rule::Rows(&DENIALS)),
    ("sharedErrors", Custom(shared_errors)),
];

const FLOWS: Rows = rows(
    "cluster rule",
    &[(
        "admitted refusedRate refusedInFlight refusedBreaker refusedAlways wouldRefuse inFlight \
         longRunning waited waiting",
        Sum,
    )],
    Order::AsReported,
);

const ENDPOINTS: Rows = rows(
    "cluster endpoint",
    &[
        (
            "inFlight longRunning served failed connections connectionsOpened",
            Sum,
        ),
        ("admittingPercent", Min),
        ("probe", Unless("ready")),
        ("probeFault", Custom(named)),
        ("breaker reads writes", Unless("closed")),
    ],
    Order::AsReported,
);

const ERRORS: Rows = rows(
    "cluster code api request cause",
    &[("count", Sum)],
    Order::Descending("count"),
);

const FAILING_WRITES: Rows = rows(
    "cluster request",
    &[("count", Sum), ("clients", Custom(distinct_texts))],
    Order::Descending("count"),
);

const FEEDS: Rows = rows(
    "cluster resource version encoding",
    &[
        (
            "heldBytes historyBytes compressedBytes watchers slowWatchesClosed hits misses \
             handovers relists verifications mismatches",
            Sum,
        ),
        // Each replica holds the same objects.
        ("objects objectBytes lagSeconds", Max),
        ("reason", Unless("guards")),
        ("state", Unless("ready")),
        ("error", Custom(named)),
    ],
    Order::AsReported,
);

const CACHE_READS: Rows = rows(
    "cluster resource",
    &[("hits total", Sum)],
    Order::AsReported,
);

const AUTHORIZATION: Rows = rows(
    "cluster",
    &[
        ("allowedLocally reviews", Sum),
        ("state", Unless("ready")),
        ("error", Custom(named)),
    ],
    Order::AsReported,
);

const OBSERVING: Rows = rows(
    "cluster",
    &[(
        "results resultDifferences decisions decisionDifferences",
        Sum,
    )],
    Order::AsReported,
);

const SEATS: Fields = &[
    (
        "limit inUse running waiting admitted queued rejected wouldQueue wouldReject seats demand",
        Sum,
    ),
    ("slowPercent", Max),
];
const SEATS_BY_ENDPOINT: Rows = rows("endpoint subset", SEATS, Order::AsReported);
const SEATS_BY_LANE: Rows = rows("lane", SEATS, Order::AsReported);
const SEATS_BY_CLIENT: Rows = rows("client", SEATS, Order::Descending("seats waiting"));
const SEATS_BY_NAMESPACE: Rows = rows("namespace", SEATS, Order::Descending("demand"));
const WAITS_BY_REASON: Rows = rows(
    "reason",
    &[("waiting admitted rejected cancelled", Sum)],
    Order::AsReported,
);
/// All replicas read the same database.
const ETCD: Fields = &[
    ("sizeBytes growthBytesPerSecond", Max),
    ("quotaBytes secondsUntilFull", Min),
    ("rejected wouldReject", Sum),
    ("filling", Any),
    ("mode", Unless("enforce")),
    ("error", Custom(named)),
    ("heldClients growingResources", Custom(distinct_texts)),
];
const MEMORY_BY_APISERVER: Rows = rows(
    "endpoint",
    &[
        ("usedBytes", Max),
        ("limitBytes", Min),
        ("error", Custom(named)),
    ],
    Order::AsReported,
);
/// All replicas read the same apiservers, and several can hold back the same client.
const APISERVER_MEMORY: Fields = &[
    ("apiservers", Rule::Rows(&MEMORY_BY_APISERVER)),
    ("delayed rejected wouldHold", Sum),
    ("heldCount", Max),
    ("heldClients", Custom(distinct_texts)),
    ("mode", Unless("enforce")),
];
const OVERLOAD: Rows = rows(
    "cluster",
    &[
        ("overloaded", Any),
        ("etcd", Object(ETCD)),
        ("memory", Object(APISERVER_MEMORY)),
        ("notes", Custom(distinct_texts)),
        ("mode", Unless("enforce")),
        ("endpoints", Rule::Rows(&SEATS_BY_ENDPOINT)),
        ("lanes", Rule::Rows(&SEATS_BY_LANE)),
        ("waits", Rule::Rows(&WAITS_BY_REASON)),
        ("clients", Rule::Rows(&SEATS_BY_CLIENT)),
        ("namespaces", Rule::Rows(&SEATS_BY_NAMESPACE)),
        ("demand", Sum),
    ],
    Order::AsReported,
);

/// The rule of a route below `/admin/v1/`.
fn rule(route: &str) -> Option<Rule> {
    Some(match route {
        "bin" => Object(&[("enabled", Any), ("items", Custom(deletions))]),
        "breakers" => Object(&[("items", Rule::Rows(&BREAKERS))]),
        "cache" => Object(&[
            ("items", Rule::Rows(&FEEDS)),
            ("authorization", Rule::Rows(&AUTHORIZATION)),
            ("observing", Rule::Rows(&OBSERVING)),
            ("reads", Rule::Rows(&CACHE_READS)),
        ]),
        "client" => Object(CLIENT),
        "clients" => Object(CLIENTS),
        "config" => Custom(config),
        "coverage" => Object(&[
            ("enforces serviceApplied", Any),
            ("serviceGateways workers", Max),
            ("workersSeen", Sum),
        ]),
        "endpoints" => Object(&[("items", Rule::Rows(&ENDPOINTS))]),
        "errors" => Object(&[
            ("items", Rule::Rows(&ERRORS)),
            ("unverified", Sum),
            ("failingWrites", Rule::Rows(&FAILING_WRITES)),
        ]),
        "explain" => Custom(first),
        "flows" => Object(&[("items", Rule::Rows(&FLOWS))]),
        "guards" => Object(GUARDS),
        "metastore" => Custom(metastore),
        "overload" => Object(&[("items", Rule::Rows(&OVERLOAD))]),
        "problems" => Custom(super::problems::merge),
        "report" => Custom(super::report::merge),
        "traffic" => Object(TRAFFIC),
        _ => return None,
    })
}

/// One read of all replicas.
pub(super) struct Route {
    /// What each replica is asked for.
    path: String,
    /// The part below `/admin/v1/`.
    name: String,
    rule: Option<Rule>,
    /// For the list of clients.
    limit: Option<usize>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClientsQuery {
    limit: Option<usize>,
    #[serde(default)]
    without_floods: bool,
}

impl Route {
    pub(super) fn of(path: &str) -> Self {
        let uri: Uri = path.parse().unwrap_or_default();
        let name = uri.path().strip_prefix("/admin/v1/").unwrap_or_default();
        let mut route = Route {
            path: path.to_owned(),
            name: name.to_owned(),
            rule: rule(name),
            limit: None,
        };
        // A client can be among the heaviest overall but not on each replica, so all are fetched.
        if name == "clients"
            && let Ok(Query(query)) = Query::<ClientsQuery>::try_from_uri(&uri)
        {
            let floods = query.without_floods;
            route.path = format!("/admin/v1/clients?limit={LIST_LIMIT_MAX}&withoutFloods={floods}");
            route.limit = Some(query.limit.unwrap_or(LIST_LIMIT_DEFAULT));
        }
        route
    }

    pub(super) fn is_known(&self) -> bool {
        self.rule.is_some()
    }

    pub(super) async fn read(&self, replica: &Replica) -> ReplicaOutcome {
        let mut outcome = ReplicaOutcome::new(replica, replica.get(&self.path).await);
        let error = outcome.result.as_ref().err();
        if self.name == "client" && error.is_some_and(|it| it.code() == Some(StatusCode::NOT_FOUND))
        {
            // The client has not used this replica, unless its profiles are disabled.
            outcome.is_harmless = replica.get("/admin/v1/clients?limit=0").await.is_ok();
        }
        outcome
    }

    /// `None` without a response.
    pub(super) fn merge(&self, responses: &[Part<'_>]) -> Option<Value> {
        responses.first()?;
        let mut merged = self.rule.unwrap_or(Custom(first)).apply(responses);
        if let Some(limit) = self.limit {
            let reported = merged.get("total").and_then(Value::as_u64).unwrap_or(0);
            let distinct = list(&merged, "items").len() as u64;
            put(&mut merged, "total", reported.max(distinct));
            if let Some(Value::Array(items)) = merged.get_mut("items") {
                items.truncate(limit);
            }
        }
        let differences = differences::find(&self.name, responses);
        if !differences.is_empty() {
            put(&mut merged, "differences", differences);
        }
        Some(merged)
    }
}

/// One replica's object, which names that replica.
fn of_replica(part: Option<&Part<'_>>) -> Value {
    let Some(&Part { replica, value }) = part else {
        return Value::Null;
    };
    let mut value = value.clone();
    put(&mut value, "replica", replica);
    value
}

fn first(parts: &[Part<'_>]) -> Value {
    of_replica(parts.first())
}

/// The dashboard shows one store, so a healthy one must not hide one that cannot accept writes.
fn metastore(parts: &[Part<'_>]) -> Value {
    let is_unhealthy = |part: &&Part<'_>| {
        let paths = [
            "/loading",
            "/store/full",
            "/store/failure",
            "/store/replica/problem",
        ];
        let mut values = paths.into_iter().filter_map(|it| part.value.pointer(it));
        values.any(|it| it.is_string() || *it == true)
    };
    of_replica(parts.iter().find(is_unhealthy).or(parts.first()))
}

/// A text that is true of single replicas: the first one, with all replicas that have any.
fn named(parts: &[Part<'_>]) -> Value {
    let first = parts.first().and_then(|it| it.value.as_str());
    let replicas = Vec::from_iter(parts.iter().map(|it| it.replica)).join(", ");
    first.map(|it| format!("{it} (on {replicas})")).into()
}

pub(super) fn distinct_texts(parts: &[Part<'_>]) -> Value {
    let all = parts.iter().flat_map(|part| elements(part.value));
    let texts = std::collections::BTreeSet::from_iter(all.filter_map(Value::as_str));
    texts.into_iter().collect()
}

fn anomaly(parts: &[Part<'_>]) -> Value {
    // The first reason is kept, and it must state the factor that is kept.
    let mut parts = parts.to_vec();
    parts.sort_by(|a, b| field(b.value, "factor").total_cmp(&field(a.value, "factor")));
    object(ANOMALIES.fields, &parts)
}

/// A trend of daily peaks cannot be rebuilt from the replicas' trends.
fn forecast(parts: &[Part<'_>]) -> Value {
    let peak = |it: &Part<'_>| field(it.value, "peakLoad");
    let mut forecast = of_replica(parts.iter().max_by(|a, b| peak(a).total_cmp(&peak(b))));
    let replica = text(&forecast, "replica");
    let summary = text(&forecast, "summary");
    let summary = format!("Busiest replica, {replica}: {summary}");
    put(&mut forecast, "summary", summary);
    forecast
}

/// The earliest latch, with the replicas that are latched.
fn latch(parts: &[Part<'_>]) -> Value {
    let since = |it: &Part<'_>| field(it.value, "sinceMs");
    let earliest = parts.iter().min_by(|a, b| since(a).total_cmp(&since(b)));
    let mut latch = earliest.map(|it| it.value.clone()).unwrap_or_default();
    put(&mut latch, "replicas", names(parts));
    latch
}

/// By cluster, the error of each replica that cannot use the shared state.
fn shared_errors(parts: &[Part<'_>]) -> Value {
    let clusters = parts.iter().filter_map(|it| it.value.as_object());
    let errors = |cluster: &String| (cluster.clone(), named(&column(parts, cluster)));
    Value::Object(clusters.flat_map(|it| it.keys()).map(errors).collect())
}

/// The replicas respond at different moments. A step at either end that only some of them report
/// would look like a drop in traffic.
fn points(parts: &[Part<'_>]) -> Value {
    let series = || parts.iter().map(|it| elements(it.value));
    let time = |point: &Value| point.get("time").and_then(Value::as_u64);
    let end = series().filter_map(|it| time(it.last()?)).min();
    let longest = series().map(<[_]>::len).max();
    let complete = series().filter(|it| Some(it.len()) == longest);
    let start = complete.filter_map(|it| time(it.first()?)).max();
    let mut merged = POINTS.merge(parts);
    if let Some(points) = merged.as_array_mut() {
        points.retain(|it| (start..=end).contains(&time(it)));
    }
    merged
}

fn config(parts: &[Part<'_>]) -> Value {
    const FIELDS: Fields = &[
        ("lastError", Custom(named)),
        ("generation loadedAt", Max),
        ("restartNeeded readOnly", Any),
    ];
    let mut config = object(FIELDS, parts);
    let digests = column(parts, "rulesDigest");
    let differ = digests
        .iter()
        .any(|it| Some(it.value) != config.get("rulesDigest"));
    put(&mut config, "rulesDiffer", differ);
    let versions = Value::from_iter(
        parts
            .iter()
            .map(|part| (part.replica, part.value.get("version").cloned())),
    );
    put(&mut config, "versions", versions);
    config
}

/// Each entry of the recycle bin is on one replica.
fn deletions(parts: &[Part<'_>]) -> Value {
    let mut entries = Vec::new();
    for part in parts {
        let items = elements(part.value).iter();
        entries.extend(items.map(|item| of_replica(Some(&Part::new(part.replica, item)))));
    }
    entries.sort_by_cached_key(|it| Reverse(text(it, "time").parse::<jiff::Timestamp>().ok()));
    entries.into()
}

#[cfg(test)]
mod tests;
