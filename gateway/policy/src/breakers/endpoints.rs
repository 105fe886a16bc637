//! The breakers of endpoints, which drain an apiserver instead of rejecting requests.
//!
//! The clusters are behind [`Targets`], because this crate does not depend on the proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sluice_ratelimit::Ramp;

use super::{
    Action, BreakerError, BreakerFilter, BreakerRow, BreakerTerms, EndpointBreakers, Heartbeats,
    Manual, Target,
};

/// The clusters, rules and endpoints of the active configuration.
pub trait Targets: Send + Sync {
    /// Whether the cluster exists.
    fn has_cluster(&self, name: &str) -> bool;

    /// The ids of all rules.
    fn rules(&self) -> BTreeSet<Arc<str>>;

    /// The endpoints of each upstream cluster, by the cluster's name.
    fn endpoints(&self) -> BTreeMap<String, Vec<EndpointState>>;

    /// Sets the share of requests that each endpoint gets, by URL. Others get their full share.
    fn limit_endpoints(&self, percents: &BTreeMap<String, u8>);
}

/// One endpoint of a cluster.
#[derive(Debug)]
pub struct EndpointState {
    /// Its URL.
    pub url: String,
    /// The share of its requests that it gets, in per cent.
    pub admitting_percent: u8,
    /// Whether it passes its health checks.
    pub is_ready: bool,
    /// What outlier detection keeps away from it, and the phase to show.
    pub ejection: Option<(Ejection, &'static str)>,
    /// How long it has been ejected, and the time until its trial.
    pub ejection_times: Option<(Duration, Option<Duration>)>,
}

/// The requests that an ejected endpoint does not get.
#[derive(Clone, Copy, Debug)]
pub enum Ejection {
    /// All requests.
    All,
    /// Reads only.
    Reads,
    /// Writes only.
    Writes,
    /// All requests, because its connections stall.
    Stalled,
}

impl Ejection {
    fn reason(self) -> &'static str {
        match self {
            Ejection::All => "requests to it failed",
            Ejection::Stalled => "its connections stall; check the link's MTU",
            Ejection::Reads => "it fails reads that others serve",
            Ejection::Writes => "it fails writes that others serve",
        }
    }
}

/// Manual breakers with the clusters that they apply to.
pub struct Endpoints {
    manual: Arc<Manual>,
    targets: Box<dyn Targets>,
}

impl Endpoints {
    /// How often to call [`Endpoints::reconcile`], which is also the step of an endpoint's ramp.
    pub const RECONCILE_EVERY: Duration = Duration::from_millis(250);

    /// Applies nothing until the first [`Endpoints::reconcile`].
    #[must_use]
    pub fn new(manual: Arc<Manual>, targets: Box<dyn Targets>) -> Self {
        Endpoints { manual, targets }
    }

    /// Updates the shares of endpoints, and closes the breakers of removed rules and clusters.
    pub fn reconcile(&self) {
        self.manual.reconcile(&*self.targets);
    }

    /// The URL that `name` stands for; the scheme is optional. A drained endpoint that has left its
    /// cluster is found too.
    fn resolve(&self, name: &str) -> Result<String, BreakerError> {
        let endpoints = self.targets.endpoints().into_values().flatten();
        let mut urls: Vec<_> = endpoints.map(|it| it.url).collect();
        urls.extend(self.manual.drained().into_iter().map(|it| it.url));
        let wanted = name.trim_end_matches('/');
        let is_wanted = |url: &&String| {
            let without_scheme = url.split_once("://").map(|(_, rest)| rest);
            *url == wanted || without_scheme == Some(wanted)
        };
        let found = urls.iter().find(is_wanted).cloned();
        found.ok_or_else(|| BreakerError::unknown("endpoint", name, urls))
    }

    /// As [`Endpoints::resolve`], for a change that needs an operator's trip. `changed` is its
    /// participle, for the message.
    fn resolve_drained(&self, name: &str, changed: &str) -> Result<String, BreakerError> {
        let url = self.resolve(name)?;
        if self.manual.terms(Target::Endpoint, &url).is_some() {
            return Ok(url);
        }
        if self.ejected().iter().any(|it| it.name == url) {
            return Err(BreakerError::Conflict(format!(
                "endpoint {url} was ejected automatically, and cannot be {changed}; it returns when its time in `sluice breaker list` is over and a trial request succeeds"
            )));
        }
        Err(BreakerError::closed(Target::Endpoint, &url))
    }

    /// Endpoints that outlier detection keeps some or all requests away from.
    fn ejected(&self) -> Vec<BreakerRow> {
        let row = |endpoint: EndpointState| {
            let (ejection, phase) = endpoint.ejection?;
            let (since, remaining) = endpoint.ejection_times.unwrap_or_default();
            Some(BreakerRow {
                scope: "endpoint".to_owned(),
                name: endpoint.url,
                phase: phase.to_owned(),
                admitting_percent: 0,
                reason: ejection.reason().to_owned(),
                by: String::new(),
                since_seconds: since.as_secs(),
                remaining_seconds: remaining.map(|time| time.as_secs()),
                refused: 0,
            })
        };
        let endpoints = self.targets.endpoints().into_values().flatten();
        endpoints.filter_map(row).collect()
    }
}

fn plain_terms(reason: &str, by: &str) -> BreakerTerms {
    BreakerTerms::new(reason, by, Heartbeats::Spare, BreakerFilter::default())
}

impl EndpointBreakers for Endpoints {
    fn list(&self) -> Vec<BreakerRow> {
        let drained = self.manual.drained().into_iter().map(|it| it.row);
        let mut rows: Vec<_> = drained.collect();
        let mut ejected = self.ejected();
        ejected.retain(|row| rows.iter().all(|drained| drained.name != row.name));
        rows.extend(ejected);
        rows
    }

    fn trip(
        &self,
        name: &str,
        reason: &str,
        lasting: Option<Duration>,
        by: &str,
    ) -> Result<Vec<String>, BreakerError> {
        let url = self.resolve(name)?;
        let mut warnings = Vec::new();
        for (cluster, mut left) in self.targets.endpoints() {
            let is_member = left.iter().any(|endpoint| endpoint.url == url);
            left.retain(|it| it.admitting_percent > 0);
            if matches!(&left[..], [last] if last.url == url) {
                return Err(BreakerError::Conflict(format!(
                    "{url} is the last endpoint of cluster {cluster} that is not drained; to stop all requests, trip the cluster"
                )));
            }
            let takes_over = |other: &EndpointState| {
                other.url != url && other.is_ready && other.ejection.is_none()
            };
            if is_member && !left.iter().any(takes_over) {
                warnings.push(format!(
                    "no other endpoint of cluster {cluster} is ready, so {url} keeps serving until one is; do not stop it before then"
                ));
            }
        }
        let terms = plain_terms(reason, by);
        warnings.extend(self.manual.trip(Target::Endpoint, &url, lasting, &terms)?);
        self.reconcile();
        Ok(warnings)
    }

    fn reset(&self, name: &str) -> Result<(), BreakerError> {
        let url = self.resolve_drained(name, "reset")?;
        let terms = plain_terms("", "");
        self.manual
            .change(Target::Endpoint, &url, Action::Reset, &terms)?;
        self.reconcile();
        Ok(())
    }

    fn ramp(&self, name: &str, ramp: Ramp, by: &str) -> Result<(), BreakerError> {
        let url = self.resolve_drained(name, "ramped")?;
        self.manual.ramp(Target::Endpoint, &url, ramp, by)?;
        self.reconcile();
        Ok(())
    }
}
