//! `sluice rules simulate`: runs the gateway's rule table on the timestamps of an audit log.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::json;
use sluice_config::Diagnostics;
use sluice_core::runtime::clock;
use sluice_core::text::{plural, printable, timestamp};
use sluice_observe::audit_log::{LogSummary, Request};
use sluice_observe::profile::Phase;
use sluice_policy::rules::{
    Admission, ClientRequest, Entry, FlowTable, LiveState, Mode, RateRule, Rejected, SpecError,
    Waiting,
};

use crate::cli::audit_files::{self, AuditError, describe, warn};
use crate::cli::check::format_diagnostics;
use crate::cli::output::{OutputFormat, structured, table};

/// Further clients are counted together.
const CLIENTS_MAX: usize = 100_000;
const OTHERS: &str = "(other clients)";

/// Idle buckets are dropped this often in the log's time.
const SWEEP_EVERY: Duration = Duration::from_secs(60);

const TABLE_ROWS: usize = 50;

#[derive(Clone, Debug, clap::Args)]
pub(super) struct SimulateArgs {
    /// The rules directory.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Audit logs: files, directories, or - for standard input.
    #[arg(long, value_name = "FILE", num_args = 1.., required = true)]
    audit: Vec<PathBuf>,
    /// The cluster whose rules apply. Needed if the rules name several.
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum SimulateError {
    #[error("{}", format_diagnostics(.0).trim_end())]
    Invalid(#[from] Diagnostics),
    #[error(transparent)]
    Lower(#[from] crate::control::RateError),
    #[error(transparent)]
    Compile(#[from] SpecError),
    #[error("{} has no RateRules; `sluice rules suggest` writes some", .0.display())]
    NoRules(PathBuf),
    #[error("no rule applies to cluster {name}; the rules name {}", known.join(", "))]
    UnknownCluster { name: String, known: Vec<String> },
    #[error("the rules name several clusters ({}); choose one with --cluster", known.join(", "))]
    AmbiguousCluster { known: Vec<String> },
    #[error(transparent)]
    Audit(#[from] AuditError),
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Item {
    client: String,
    requests: u64,
    rejected: u64,
    delayed: u64,
    /// The sum of the delays.
    delay_seconds: f64,
    /// In seconds since the Unix epoch.
    first_rejected: Option<u64>,
    /// Rejections by rule ID.
    rules: BTreeMap<String, u64>,
}

pub(super) fn run(args: &SimulateArgs) -> Result<String, SimulateError> {
    let rules = sluice_config::lint_rules(&args.dir)?;
    let mut rules = crate::control::lower_rates(&rules)?;
    if rules.is_empty() {
        return Err(SimulateError::NoRules(args.dir.clone()));
    }
    let cluster = choose_cluster(&rules, args.cluster.as_deref())?;
    for rule in &mut rules {
        if rule.mode == Mode::Observe {
            rule.mode = Mode::Enforce;
        }
        if let Some(limit) = &mut rule.in_flight
            && limit.queue.take().is_some()
        {
            warn(&format!(
                "the queue of {} is not simulated; requests that would wait count as rejected",
                rule.id
            ));
        }
    }
    let mut simulation = Simulation::new(&rules, &cluster)?;
    let log = audit_files::replay(&args.audit, |request| simulation.step(request))?;
    simulation.resume_delayed(None);
    let mut items: Vec<Item> = simulation.clients.into_values().collect();
    items.sort_by(|a, b| {
        let rank = |item: &Item| (item.rejected, item.delayed, item.requests);
        (rank(b), &a.client).cmp(&(rank(a), &b.client))
    });
    let rejected: u64 = items.iter().map(|it| it.rejected).sum();
    let result =
        json!({"log": log, "requests": log.requests, "rejected": rejected, "items": items});
    Ok(structured(args.output, &result).unwrap_or_else(|| render(&log, &items, rejected)))
}

fn choose_cluster(rules: &[RateRule], given: Option<&str>) -> Result<String, SimulateError> {
    let named: BTreeSet<&str> = rules
        .iter()
        .filter_map(|it| it.cluster.as_deref())
        .collect();
    let known = || named.iter().map(|it| (*it).to_owned()).collect();
    let has_general = rules.iter().any(|it| it.cluster.is_none());
    match given {
        Some(name) if has_general || named.contains(name) => Ok(name.to_owned()),
        Some(name) => Err(SimulateError::UnknownCluster {
            name: name.to_owned(),
            known: known(),
        }),
        None if named.len() > 1 => Err(SimulateError::AmbiguousCluster { known: known() }),
        None => Ok(named.first().copied().unwrap_or("default").to_owned()),
    }
}

/// A position in a queue that is ordered by time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Due {
    at: Instant,
    /// Keeps entries with the same time apart, and in the order in which they were added.
    sequence: u64,
}

/// A request that waits for its token.
struct Delayed {
    request: Request,
    waiting: Waiting,
}

struct Simulation {
    table: FlowTable,
    live: Arc<LiveState>,
    /// The instant that stands for the first request, and that request's time.
    epoch: Instant,
    first: Option<Duration>,
    swept: Duration,
    /// The permits of admitted requests: by their end, or by ID until their end is logged.
    running: BTreeMap<Due, Admission>,
    open: HashMap<u64, Admission>,
    /// By the time at which their token is due.
    delayed: BTreeMap<Due, Delayed>,
    count: u64,
    clients: HashMap<String, Item>,
}

impl Simulation {
    fn new(rules: &[RateRule], cluster: &str) -> Result<Self, SpecError> {
        let epoch = clock::now();
        let live = LiveState::new(epoch, 0);
        Ok(Simulation {
            table: FlowTable::new(rules, cluster, &live)?,
            live,
            epoch,
            first: None,
            swept: Duration::ZERO,
            running: BTreeMap::new(),
            open: HashMap::new(),
            delayed: BTreeMap::new(),
            count: 0,
            clients: HashMap::new(),
        })
    }

    fn step(&mut self, request: &Request) {
        let now = self.epoch
            + request
                .at
                .saturating_sub(*self.first.get_or_insert(request.at));
        self.resume_delayed(Some(now));
        self.release_ended(now);
        if request.at >= self.swept + SWEEP_EVERY {
            self.swept = request.at;
            self.live.sweep(now);
        }
        if request.phase == Phase::End {
            if let Some(mut admission) = self.open.remove(&request.id) {
                admission.settle(request.outcome.bytes.unwrap_or(0), now);
            }
            return;
        }
        let sent = ClientRequest {
            user_agent: Some(&*request.agent).filter(|it| !it.is_empty()),
            source: request.source,
            // Limits depend only on whether there is one.
            impersonator: request.is_impersonated.then_some(&request.user),
            ..ClientRequest::new(&request.info, &request.user)
        };
        self.client(request).requests += 1;
        if request.phase == Phase::Start {
            self.open.insert(request.id, Admission::default());
        }
        self.record(request, self.table.enter(&sent, now), now);
    }

    /// Continues the requests whose tokens are due by `until`, or all.
    fn resume_delayed(&mut self, until: Option<Instant>) {
        while let Some(next) = self.delayed.first_entry()
            && until.is_none_or(|until| next.key().at <= until)
        {
            let due = next.key().at;
            let Delayed { request, waiting } = next.remove();
            self.release_ended(due);
            self.record(&request, waiting.resume(due), due);
        }
    }

    fn release_ended(&mut self, now: Instant) {
        while let Some(first) = self.running.first_entry()
            && first.key().at <= now
        {
            first.remove();
        }
    }

    fn record(&mut self, request: &Request, entry: Result<Entry, Rejected>, now: Instant) {
        self.count += 1;
        match entry {
            Ok(Entry::Admitted(admission)) => self.hold(request, admission, now),
            Ok(Entry::Waiting(waiting)) => {
                let due = waiting.due().expect("the queues were removed");
                let item = self.client(request);
                item.delayed += 1;
                item.delay_seconds += due.saturating_duration_since(now).as_secs_f64();
                let key = Due {
                    at: due,
                    sequence: self.count,
                };
                let request = request.clone();
                self.delayed.insert(key, Delayed { request, waiting });
            }
            Err(Rejected { refusal, .. }) => {
                let item = self.client(request);
                let rule = refusal.rule.unwrap_or_default();
                item.rejected += 1;
                item.first_rejected.get_or_insert(request.at.as_secs());
                *item.rules.entry(rule).or_default() += 1;
            }
        }
    }

    fn client(&mut self, request: &Request) -> &mut Item {
        let name = &request.user.name;
        let has_room = self.clients.len() < CLIENTS_MAX || self.clients.contains_key(name);
        let name = if has_room {
            name.clone()
        } else {
            OTHERS.to_owned()
        };
        self.clients.entry(name).or_insert_with_key(|client| Item {
            client: client.clone(),
            ..Item::default()
        })
    }

    fn hold(&mut self, request: &Request, mut admission: Admission, now: Instant) {
        // A log does not say when the initial events of a streaming list were sent.
        admission.release_list_permits();
        if request.phase == Phase::Start {
            // It may have ended during its delay.
            if let Some(open) = self.open.get_mut(&request.id) {
                *open = admission;
            }
        } else {
            admission.settle(request.outcome.bytes.unwrap_or(0), now);
            admission.charge_stored(request.outcome.stored_bytes, now);
            let end = Due {
                at: now + request.outcome.duration,
                sequence: self.count,
            };
            self.running.insert(end, admission);
        }
    }
}

fn render(log: &LogSummary, items: &[Item], rejected: u64) -> String {
    let affected: Vec<_> = items.iter().filter(|it| it.rejected > 0).collect();
    let mut head = format!(
        "{}, by {}\n",
        describe(log),
        plural(items.len() as u64, "client")
    );
    let delayed = items.iter().filter(|item| item.delayed > 0);
    for item in delayed.take(TABLE_ROWS) {
        let client = printable(&item.client);
        let count = plural(item.delayed, "request");
        let mean = item.delay_seconds / item.delayed as f64;
        head += &format!("  {client}: {count} delayed by {mean:.3}s on average\n");
    }
    if affected.is_empty() {
        return head + "The rules reject none of them.\n";
    }
    let cells = |item: &&Item| {
        [
            item.client.clone(),
            item.requests.to_string(),
            item.rejected.to_string(),
            format!(
                "{:.1}%",
                item.rejected as f64 * 100.0 / item.requests as f64
            ),
            item.first_rejected.map(timestamp).unwrap_or_default(),
            item.rules
                .keys()
                .map(String::as_str)
                .collect::<Vec<_>>()
                .join(","),
        ]
    };
    let rows: Vec<_> = affected.iter().take(TABLE_ROWS).map(cells).collect();
    let more = if affected.len() > rows.len() {
        "and more; -o json lists all clients\n"
    } else {
        ""
    };
    format!(
        "{head}The rules reject {rejected} of them, from {}.\n\n{}{more}",
        plural(affected.len() as u64, "client"),
        table(
            ["CLIENT", "REQUESTS", "REJECTED", "SHARE", "FIRST", "RULES"],
            &rows
        )
    )
}
