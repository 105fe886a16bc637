//! Connects manual breakers to the rest of the process: `stateDir`, the store, endpoints, metrics.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use sluice_config::GatewayConfig;
use sluice_observe::telemetry::{IncidentMetric, Reading, Telemetry};
use sluice_policy::flow::{BreakerFilter, BreakerTerms, Heartbeats, LiveState};
use sluice_proxy::upstream::GateView;
use sluice_ratelimit::Ramp;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::operate::show_gate;
use super::{BootstrapError, gauges};
use crate::admin::{BreakerError, BreakerRow, EndpointBreakers};
use crate::breakers::{Action, Manual, Target, millis};
use crate::control::ConfigState;
use crate::global_limits::Replicas;
use crate::snapshot::RoutingSnapshot;

type Snapshot = Arc<ArcSwap<RoutingSnapshot>>;

/// How often endpoints' percentages are updated, which is also the step of their ramps.
const RECONCILE_EVERY: Duration = Duration::from_millis(250);

/// How often changes from other replicas are saved, and a failed save is retried.
const SAVE_EVERY: Duration = Duration::from_millis(500);

/// How long a start waits for the shared breakers before it serves without them.
const FIRST_SYNC_MAX: Duration = Duration::from_secs(2);

pub(super) fn open(
    config: &GatewayConfig,
    live: &Arc<LiveState>,
) -> Result<Arc<Manual>, BootstrapError> {
    let state_dir = config.state_dir.as_ref().map(|it| it.as_path());
    let limits = config.global_limits.as_ref();
    let is_shared = limits.is_some_and(|it| it.share_breakers);
    Manual::open(live, state_dir, is_shared).map_err(|(path, source)| BootstrapError::File {
        what: "cannot restore breakers from",
        path,
        source,
    })
}

/// Starts to share, and waits briefly so that a new replica does not serve a tripped client.
pub(super) async fn start_sharing(
    manual: &Arc<Manual>,
    replicas: Option<&Arc<Replicas>>,
    stop: &CancellationToken,
) {
    let Some((sharing, replicas)) = manual.sharing.as_ref().zip(replicas) else {
        return;
    };
    let mut stored = sharing.stored.subscribe();
    let task = Box::pin(Arc::clone(replicas).share_breakers(Arc::clone(manual)));
    tokio::spawn(stop.clone().run_until_cancelled_owned(task));
    // It changes when the first attempt ends, well or not.
    let _ = timeout(FIRST_SYNC_MAX, stored.changed()).await;
}

/// Manual breakers with the clusters that they apply to.
#[derive(Clone)]
pub(super) struct Breakers {
    manual: Arc<Manual>,
    snapshot: Snapshot,
}

impl Breakers {
    /// Drains the saved endpoints before any request is served, and starts the periodic work.
    pub(super) fn start(
        manual: &Arc<Manual>,
        snapshot: &Snapshot,
        config: &ConfigState,
        stop: &CancellationToken,
    ) -> Self {
        let breakers = Breakers {
            manual: Arc::clone(manual),
            snapshot: Arc::clone(snapshot),
        };
        breakers.reconcile();
        breakers.tend(config, stop);
        breakers
    }

    fn reconcile(&self) {
        self.manual.reconcile(&self.snapshot.load());
    }

    fn tend(&self, config: &ConfigState, stop: &CancellationToken) {
        let (breakers, mut reloads) = (self.clone(), config.subscribe());
        tokio::spawn(stop.clone().run_until_cancelled_owned(async move {
            // An error means that the configuration is gone, and with it the process.
            while !matches!(
                timeout(RECONCILE_EVERY, reloads.changed()).await,
                Ok(Err(_))
            ) {
                breakers.reconcile();
            }
        }));
        let manual = Arc::clone(&self.manual);
        tokio::spawn(stop.clone().run_until_cancelled_owned(async move {
            loop {
                // It logs its own failure.
                let _ = manual.save().await;
                sleep(SAVE_EVERY).await;
            }
        }));
    }

    pub(super) fn register_metrics(&self, telemetry: &Telemetry) {
        let observe = |metric, read: fn(&Breakers) -> Vec<Reading>| {
            let breakers = self.clone();
            telemetry.observe_incident(metric, Arc::new(move || read(&breakers)));
        };
        observe(IncidentMetric::RulesInfo, |it| {
            let labels = vec![("digest", it.snapshot.load().rules().digest.clone())];
            vec![Reading { value: 1, labels }]
        });
        observe(IncidentMetric::BreakersInSync, |it| {
            let readings = it.manual.sharing.iter().map(|sharing| Reading {
                value: sharing.stored.borrow().is_some().into(),
                labels: Vec::new(),
            });
            readings.collect()
        });
        observe(IncidentMetric::EndpointDiverted, Breakers::diverted);
    }

    fn diverted(&self) -> Vec<Reading> {
        let mut readings = Vec::new();
        for cluster in gauges::clusters(&self.snapshot.load()) {
            for it in cluster.endpoint_use() {
                for (requests, gate) in [("reads", it.reads), ("writes", it.writes)] {
                    readings.push(Reading {
                        value: (gate != GateView::Admitting).into(),
                        labels: vec![
                            ("cluster", cluster.name()),
                            ("endpoint", it.id.to_string()),
                            ("requests", requests.to_owned()),
                        ],
                    });
                }
            }
        }
        readings
    }

    /// The URL that `name` stands for; the scheme is optional. A drained endpoint that has left its
    /// cluster is found too.
    fn resolve(&self, name: &str) -> Result<String, BreakerError> {
        let clusters = gauges::clusters(&self.snapshot.load());
        let endpoints = clusters.iter().flat_map(|it| it.endpoint_use());
        let mut urls: Vec<_> = endpoints.map(|it| it.id.to_string()).collect();
        urls.extend(self.manual.drained().into_iter().map(|it| it.url));
        let wanted = name.trim_end_matches('/');
        let is_it = |url: &&String| {
            *url == wanted || url.split_once("://").is_some_and(|it| it.1 == wanted)
        };
        let found = urls.iter().find(is_it).cloned();
        found.ok_or_else(|| BreakerError::unknown("endpoint", name, urls))
    }

    fn change(&self, url: &str, action: Action, terms: &BreakerTerms) -> Result<(), BreakerError> {
        let changed = self.manual.change(Target::Endpoint, url, action, terms);
        self.reconcile();
        changed.map_err(|it| BreakerError::Conflict(it.to_string()))
    }

    /// Endpoints that outlier detection keeps some or all requests away from.
    fn ejected(&self) -> Vec<BreakerRow> {
        let mut rows = Vec::new();
        for cluster in gauges::clusters(&self.snapshot.load()) {
            for (view, it) in cluster.endpoints().iter().zip(cluster.endpoint_use()) {
                let gates = [
                    (view.gate, "requests to it failed"),
                    (it.reads, "it fails reads that others serve"),
                    (it.writes, "it fails writes that others serve"),
                ];
                let mut open = gates.into_iter().filter(|it| it.0 != GateView::Admitting);
                rows.extend(open.next().map(|(gate, reason)| BreakerRow {
                    scope: "endpoint".to_owned(),
                    name: view.id.to_string(),
                    phase: show_gate(gate).to_owned(),
                    admitting_percent: 0,
                    reason: reason.to_owned(),
                    by: String::new(),
                    since_seconds: 0,
                    remaining_seconds: None,
                    refused: 0,
                }));
            }
        }
        rows
    }
}

fn plain_terms(reason: &str, by: &str) -> BreakerTerms {
    BreakerTerms::new(reason, by, Heartbeats::Spare, BreakerFilter::default())
}

impl EndpointBreakers for Breakers {
    fn list(&self) -> Vec<BreakerRow> {
        // So that a list right after a reload does not show the breaker of a removed rule.
        self.reconcile();
        let drained = self.manual.drained().into_iter().map(|it| BreakerRow {
            scope: "endpoint".to_owned(),
            name: it.url,
            phase: it.phase.to_owned(),
            admitting_percent: it.percent,
            reason: it.reason,
            by: it.by,
            since_seconds: it.since.as_secs(),
            remaining_seconds: it.remaining.map(|it| it.as_secs()),
            refused: 0,
        });
        let mut rows: Vec<_> = drained.collect();
        let mut ejected = self.ejected();
        ejected.retain(|it| rows.iter().all(|drained| drained.name != it.name));
        rows.extend(ejected);
        rows
    }

    fn trip(
        &self,
        name: &str,
        reason: &str,
        lasting: Option<Duration>,
        by: &str,
    ) -> Result<(), BreakerError> {
        let url = self.resolve(name)?;
        for cluster in gauges::clusters(&self.snapshot.load()) {
            let mut left = cluster.endpoint_use();
            left.retain(|it| it.admitting_percent > 0);
            if matches!(&left[..], [last] if *last.id == *url) {
                let cluster = cluster.name();
                return Err(BreakerError::Conflict(format!(
                    "{url} is the last endpoint of cluster {cluster} that is not drained; to stop all requests, trip the cluster"
                )));
            }
        }
        let duration_ms = lasting.map(millis);
        self.change(&url, Action::Trip { duration_ms }, &plain_terms(reason, by))
    }

    fn reset(&self, name: &str) -> Result<(), BreakerError> {
        let url = self.resolve(name)?;
        if self.manual.terms(Target::Endpoint, &url).is_some() {
            return self.change(&url, Action::Reset, &plain_terms("", ""));
        }
        Err(match self.ejected().iter().any(|it| it.name == url) {
            true => BreakerError::Conflict(format!(
                "endpoint {url} was ejected because requests failed; it returns when a trial request succeeds"
            )),
            false => BreakerError::NotFound(format!("no breaker of endpoint {url} is open")),
        })
    }

    fn ramp(&self, name: &str, ramp: Ramp, by: &str) -> Result<(), BreakerError> {
        let url = self.resolve(name)?;
        let terms = self.manual.terms(Target::Endpoint, &url);
        let terms = terms.unwrap_or_else(|| BreakerTerms::of_ramp(by));
        let (from, over_ms) = (ramp.from.get(), millis(ramp.over));
        self.change(&url, Action::Ramp { from, over_ms }, &terms)
    }
}
