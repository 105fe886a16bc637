//! A set of equivalent kube-apiservers, with its background tasks.
//!
//! The current `View` is immutable and swapped as a whole; a request loads it once. Endpoints are
//! identified by URL, so a reload keeps ejections and open streams. There is one probe task per
//! endpoint, and three tasks per cluster for maintenance, rebalancing and discovery. All end when
//! the last handle is dropped.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use sluice_core::cost::CostModel;
use sluice_core::identity::UnusualHeaders;
use sluice_kube::Inventory;
use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::balance::pick;
use super::balance::rebalance::{close_watches_of_removed, rebalance};
use super::discover::{Source, discover, merge};
use super::endpoint::{Endpoint, EndpointView};
use super::health::probe::{ProbeState, run_probes};
use super::pool::credentials::Files;
use super::pool::replay::ReplayMemory;
use super::retry_budget::RetryBudget;
use super::spec::{ClusterSpec, EndpointSpec, IdentityMode, UpstreamError};
use super::view::View;

/// How often idle connections are closed and credential files are reread. With kubelet-style
/// rotation, the old credential stays valid for minutes.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(15);

/// The counters of a cluster. `tunnels_open` is a gauge.
#[derive(Debug, Default)]
pub struct ClusterCounters {
    /// Requests that were retried.
    pub retries: AtomicU64,
    /// Retries that the budget refused.
    pub retries_refused: AtomicU64,
    /// Open tunnels.
    pub tunnels_open: AtomicU64,
    /// Bytes that tunnels have carried from clients.
    pub tunnel_bytes_up: AtomicU64,
    /// Bytes that tunnels have carried to clients.
    pub tunnel_bytes_down: AtomicU64,
    /// Failures to reread the credential files; the last known good ones stay in use.
    pub refresh_failures: AtomicU64,
}

/// A set of equivalent kube-apiservers.
pub struct Cluster {
    view: ArcSwap<View>,
    /// Locked while a view is built, so that a reload and discovery cannot lose each other's
    /// endpoints.
    parts: Mutex<Parts>,
    /// What [`Cluster::limit_endpoints`] was given; held while a view is published.
    allowed: Mutex<BTreeMap<String, u8>>,
    /// Notified when a reload changes the discovery settings.
    pub(super) discovery_changed: Arc<Notify>,
    /// See [`Cluster::endpoints_changed`].
    pub(super) endpoints_changed: Notify,
    /// The last DNS lookup failed.
    pub(super) is_unresolved: AtomicBool,
    passes_tokens: AtomicBool,
    pub(crate) published_headers: ArcSwap<UnusualHeaders>,
    draws: AtomicU64,
    pub(super) has_failed_feed: AtomicBool,
    pub(crate) counters: Arc<ClusterCounters>,
    pub(crate) replay_memory: Arc<ReplayMemory>,
    pub(crate) retry_budget: RetryBudget,
    pub(crate) speculative_budget: RetryBudget,
    pub(crate) costs: Arc<CostModel>,
    inventory: Arc<Inventory>,
    recent_errors: Arc<super::RecentErrors>,
    pub(super) me: Weak<Cluster>,
    _stop: DropGuard,
}

/// The inputs of a view.
struct Parts {
    /// The spec without discovered endpoints.
    configured: ClusterSpec,
    found: Vec<EndpointSpec>,
}

impl Parts {
    fn spec(&self) -> ClusterSpec {
        ClusterSpec {
            endpoints: merge(&self.configured.endpoints, &self.found),
            ..self.configured.clone()
        }
    }
}

impl Cluster {
    /// Compiles `spec` and starts probing the endpoints. Needs a tokio runtime.
    ///
    /// # Errors
    /// [`UpstreamError`] names what is invalid.
    pub fn spawn(spec: ClusterSpec) -> Result<Arc<Self>, UpstreamError> {
        let view = View::compile(spec.clone(), None)?;
        let stop = CancellationToken::new();
        let cluster = Arc::new_cyclic(|me| Cluster {
            view: ArcSwap::from_pointee(view),
            parts: Mutex::new(Parts {
                configured: spec,
                found: Vec::new(),
            }),
            allowed: Mutex::default(),
            discovery_changed: Arc::default(),
            endpoints_changed: Notify::new(),
            is_unresolved: AtomicBool::new(false),
            passes_tokens: AtomicBool::new(false),
            published_headers: ArcSwap::default(),
            has_failed_feed: AtomicBool::new(false),
            draws: AtomicU64::new(sluice_core::runtime::clock::wall().subsec_nanos().into()),
            counters: Arc::default(),
            inventory: Arc::default(),
            recent_errors: Arc::default(),
            replay_memory: Arc::default(),
            retry_budget: RetryBudget::for_retries(),
            speculative_budget: RetryBudget::for_speculative_retries(),
            costs: Arc::default(),
            me: me.clone(),
            _stop: stop.clone().drop_guard(),
        });
        for endpoint in cluster.view().endpoints() {
            cluster.probe(endpoint);
        }
        tokio::spawn(maintain(cluster.me.clone(), stop.clone()));
        tokio::spawn(rebalance(cluster.me.clone(), stop.clone()));
        tokio::spawn(discover(cluster.me.clone(), stop));
        Ok(cluster)
    }

    /// The errors that clients have recently got from its apiservers.
    #[must_use]
    pub fn recent_errors(&self) -> &Arc<super::RecentErrors> {
        &self.recent_errors
    }

    /// The searches of namespaces that run with the gateway's own credential.
    #[must_use]
    pub fn inventory(&self) -> &Arc<Inventory> {
        &self.inventory
    }

    /// Checks whether [`Cluster::apply`] would accept `spec`. Blocking.
    ///
    /// # Errors
    /// [`UpstreamError`] names what is invalid.
    pub fn check(spec: ClusterSpec) -> Result<(), UpstreamError> {
        View::compile(spec, None).map(drop)
    }

    /// Applies a new spec. Remaining endpoints keep their state, connections stay unless the
    /// credentials have changed, and requests in flight finish.
    ///
    /// # Errors
    /// [`UpstreamError`] names what is invalid; nothing has changed then.
    pub fn apply(&self, spec: ClusterSpec) -> Result<(), UpstreamError> {
        let mut parts = self.parts.lock();
        let source = |spec: &ClusterSpec| spec.discovery.as_ref().map(Source::of);
        let has_new_source = source(&parts.configured) != source(&spec);
        let has_new_discovery = parts.configured.discovery != spec.discovery;
        let new = Parts {
            configured: spec,
            // Endpoints from the previous source no longer apply.
            found: if has_new_source {
                Vec::new()
            } else {
                parts.found.clone()
            },
        };
        self.replace(&new)?;
        *parts = new;
        if has_new_discovery {
            self.discovery_changed.notify_one();
        }
        Ok(())
    }

    /// Applies discovered endpoints, if `source` is still the configured one. Blocking.
    pub(super) fn found(
        &self,
        source: &Source,
        found: Vec<EndpointSpec>,
    ) -> Result<(), UpstreamError> {
        let mut parts = self.parts.lock();
        let urls = |all: &[EndpointSpec]| -> Vec<(String, Option<String>)> {
            all.iter()
                .map(|it| (it.url.clone(), it.zone.clone()))
                .collect()
        };
        let current = parts.configured.discovery.as_ref().map(Source::of);
        if current.as_ref() != Some(source) || urls(&parts.found) == urls(&found) {
            return Ok(());
        }
        let new = Parts {
            configured: parts.configured.clone(),
            found,
        };
        self.replace(&new)?;
        let found: Vec<&str> = new.found.iter().map(|it| it.url.as_str()).collect();
        tracing::info!(cluster = new.configured.name, ?found, "endpoints found");
        *parts = new;
        Ok(())
    }

    /// Builds a view from `parts` and publishes it.
    fn replace(&self, parts: &Parts) -> Result<(), UpstreamError> {
        let old = self.view();
        let new = Arc::new(View::compile(parts.spec(), Some(&old))?);
        let allowed = self.allowed.lock();
        new.allow(&allowed, sluice_core::runtime::clock::now());
        self.view.store(Arc::clone(&new));
        drop(allowed);
        for endpoint in new.endpoints().filter(|it| !old.has(it)) {
            self.probe(endpoint);
        }
        for endpoint in old.endpoints().filter(|it| !new.has(it)) {
            endpoint.stop.cancel();
            tokio::spawn(close_watches_of_removed(Arc::clone(endpoint)));
        }
        new.sweep();
        self.endpoints_changed.notify_waiters();
        Ok(())
    }

    /// Gives each endpoint named by its URL that percentage of its normal share, and all others their
    /// full share. 0 drains an endpoint.
    pub fn limit_endpoints(&self, percents: &BTreeMap<String, u8>) {
        let mut allowed = self.allowed.lock();
        if *allowed != *percents {
            allowed.clone_from(percents);
            let now = sluice_core::runtime::clock::now();
            self.view().allow(percents, now);
        }
    }

    /// Rereads the credential files and applies any changes. Blocking.
    ///
    /// # Errors
    /// [`UpstreamError`] if a file is unusable; the last known good ones stay in use.
    pub fn refresh(&self) -> Result<(), UpstreamError> {
        let view = self.view();
        let files = Files::read(&view.spec.tls, &view.spec.credentials)?;
        if files == view.files {
            return Ok(());
        }
        tracing::info!(cluster = view.spec.name, "credential files have changed");
        let parts = self.parts.lock();
        self.replace(&parts)
    }

    fn probe(&self, endpoint: &Arc<Endpoint>) {
        endpoint.address.cluster.get_or_init(|| self.me.clone());
        tokio::spawn(run_probes(Arc::clone(endpoint), self.me.clone()));
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> String {
        self.view.load().spec.name.clone()
    }

    /// How callers' identities are sent upstream.
    #[must_use]
    pub fn identity_mode(&self) -> IdentityMode {
        self.view.load().spec.identity
    }

    /// Sets whether callers with a bearer token are forwarded with that token, whatever the identity
    /// mode. Off by default.
    pub fn pass_tokens(&self, is_on: bool) {
        self.passes_tokens.store(is_on, Ordering::Relaxed);
    }

    /// See [`Cluster::pass_tokens`].
    #[must_use]
    pub fn passes_tokens(&self) -> bool {
        self.passes_tokens.load(Ordering::Relaxed)
    }

    /// Its endpoints, in the order of the spec.
    #[must_use]
    pub fn endpoints(&self) -> Vec<EndpointView> {
        let view = self.view.load();
        view.endpoints().map(|it| it.view()).collect()
    }

    /// Completes when the endpoints or their probe states may have changed since this call.
    pub fn endpoints_changed(&self) -> impl Future<Output = ()> + Send + '_ {
        self.endpoints_changed.notified()
    }

    /// The endpoints whose settings matter now: those that are not unready, or else all, because
    /// an unready apiserver may still serve.
    #[must_use]
    pub fn endpoints_to_check(&self) -> Vec<Arc<str>> {
        let view = self.view.load();
        let all = || view.endpoints().filter(|it| !view.excludes(it));
        let are_all_unready = all().all(|it| it.is_unready());
        let chosen = all().filter(|it| are_all_unready || !it.is_unready());
        chosen.map(|it| Arc::clone(&it.id)).collect()
    }

    /// Whether some endpoint has been probed and is not unready.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let view = self.view.load();
        let usable = |state| !matches!(state, ProbeState::Unprobed | ProbeState::Unready);
        view.endpoints().any(|it| usable(it.probe_status.get()))
    }

    /// Whether only endpoints from the EndpointSlice work. A new process could not read that slice.
    /// Blocking.
    #[must_use]
    pub fn depends_on_discovered(&self) -> bool {
        let configured = self.parts.lock().configured.clone();
        let mut listed = configured
            .endpoints
            .iter()
            .map(|own| own.url.trim_end_matches('/'));
        let working = self.endpoints_to_check();
        configured.discovery.as_ref().map(Source::of) == Some(Source::Slice)
            && !working.is_empty()
            && !listed.any(|url| working.contains(&Arc::from(url)))
    }

    /// The endpoints that the `kubernetes` EndpointSlice lists, or the configured ones until it has
    /// been read. `None` unless the cluster follows that slice.
    #[must_use]
    pub fn listed_endpoints(&self) -> Option<Vec<Arc<str>>> {
        let view = self.view.load();
        let source = view.spec.discovery.as_ref().map(Source::of);
        let listed = view.spec.endpoints.iter().filter(|spec| !spec.is_reserve);
        let urls = listed.map(|spec| Arc::from(spec.url.trim_end_matches('/')));
        (source == Some(Source::Slice)).then(|| urls.collect())
    }

    /// Whether a response may come from an apiserver that has not loaded its RBAC rules: one is
    /// starting, and none is healthy.
    #[must_use]
    pub fn is_starting(&self) -> bool {
        let view = self.view.load();
        let now = sluice_core::runtime::clock::now();
        view.endpoints().any(|it| it.is_starting()) && view.usable(now).next().is_none()
    }

    /// Whether some endpoint has been probed, with any result, or discovery has found none.
    #[must_use]
    pub fn is_probed(&self) -> bool {
        let view = self.view.load();
        let probed = |it: &Arc<Endpoint>| it.probe_status.get() != ProbeState::Unprobed;
        view.endpoints().any(probed)
            || (view.len() == 0 && self.is_unresolved.load(Ordering::Relaxed))
    }

    /// Its counters.
    #[must_use]
    pub fn counters(&self) -> &ClusterCounters {
        &self.counters
    }

    pub(crate) fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    /// A pseudo-random number for balancing and jitter.
    pub(crate) fn random(&self) -> u64 {
        pick::mix(self.draws.fetch_add(1, Ordering::Relaxed))
    }
}

/// Closes idle connections and refreshes credentials until the cluster is dropped.
async fn maintain(cluster: Weak<Cluster>, stop: CancellationToken) {
    loop {
        tokio::select! {
            biased; // stopping comes first
            () = stop.cancelled() => return,
            () = tokio::time::sleep(MAINTENANCE_INTERVAL) => {}
        }
        let Some(cluster) = cluster.upgrade() else {
            return;
        };
        cluster.view().sweep();
        cluster.check_feed_connections();
        let refreshed = tokio::task::spawn_blocking(move || {
            let refreshed = cluster.refresh();
            if let Err(error) = refreshed {
                let failures = &cluster.counters.refresh_failures;
                failures.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(%error, "cannot refresh credentials; using the last known good ones");
            }
        });
        let _ = refreshed.await; // maintenance continues after a panic
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for endpoint in self.view.load().endpoints() {
            endpoint.stop.cancel();
        }
    }
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Cluster({})", self.view.load().spec.name)
    }
}
