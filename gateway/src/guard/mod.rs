//! Connects the guards of [`sluice_policy::guard`] to a cluster, its cache and `stateDir`.
//!
//! The two entrances are `pipeline::guard` and [`webhook`].

mod state;
mod store;
pub(crate) mod webhook;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::RwLock;
use sluice_cache::{Cache, View};
use sluice_core::runtime::clock;
use sluice_core::runtime::ration::may_warn;
use sluice_policy::guard::{Decision, Guards, Operation, Resource};
use sluice_proxy::upstream::Cluster;
use tokio_util::sync::CancellationToken;

use crate::snapshot::RoutingSnapshot;
pub(crate) use state::{Cached, Upstream};
pub(crate) use store::Store;

/// How often peaks are sampled and changed ledgers are saved. Latches are saved at once.
const TEND_EVERY: Duration = Duration::from_secs(2);

/// Resource versions that updates are checked against the cache for. A large cluster has hundreds.
const FEEDS_MAX: usize = 2048;

/// The guards of one cluster in one generation.
pub(crate) struct ClusterGuards {
    pub(crate) table: Guards,
    pub(crate) upstream: Upstream,
    pub(crate) store: Arc<Store>,
    /// The collection paths whose feeds updates may use.
    feeds: RwLock<HashSet<String>>,
}

impl ClusterGuards {
    pub(crate) fn new(
        table: Guards,
        store: Arc<Store>,
        cluster: Arc<Cluster>,
        cache: Arc<Cache>,
    ) -> Arc<Self> {
        Arc::new(ClusterGuards {
            table,
            upstream: Upstream { cluster, cache },
            store,
            feeds: RwLock::default(),
        })
    }

    /// The cached objects of a resource, once [`ClusterGuards::follow`] has started its feed.
    pub(crate) fn view(&self, resource: Resource<'_>) -> Option<View> {
        let is_followed = self.feeds.read().contains(&resource.path("", ""));
        is_followed.then(|| self.upstream.view(resource)).flatten()
    }

    /// Starts a feed. Call it only after a successful request, so that callers without rights
    /// cannot make the gateway cache anything.
    pub(crate) fn follow(&self, resource: Resource<'_>) {
        let mut feeds = self.feeds.write();
        if feeds.len() < FEEDS_MAX && feeds.insert(resource.path("", "")) {
            drop(feeds);
            self.upstream.view(resource);
        }
    }

    /// Logs a decision, and makes a new latch durable before anyone is told of it.
    pub(crate) async fn record(&self, op: &Operation<'_>, decision: &Decision) {
        if op.is_dry_run {
            return;
        }
        let (user, action) = (op.user.name.as_str(), op.action.as_str());
        for guard in &decision.overridden {
            tracing::warn!(user, action, path = op.path(), %guard, "a guard override was used");
        }
        for denial in decision.denial.iter().chain(&decision.observed) {
            if decision.has_latched || may_warn() {
                tracing::warn!(user, action, path = op.path(), "{}", denial.message);
            }
        }
        if decision.has_latched {
            // The store logs a failure, and the latch holds in memory.
            let _ = self.store.save().await;
        }
    }
}

/// Keeps the guards of the active snapshot up to date and saved, until `stop`.
pub(crate) async fn tend(snapshot: Arc<ArcSwap<RoutingSnapshot>>, stop: CancellationToken) {
    while stop
        .run_until_cancelled(tend_once(&snapshot))
        .await
        .is_some()
    {}
}

async fn tend_once(snapshot: &ArcSwap<RoutingSnapshot>) {
    let all: Vec<_> = snapshot
        .load()
        .all_guards()
        .map(|(_, it)| Arc::clone(it))
        .collect();
    for guards in all {
        guards.table.tend(&guards.upstream, clock::wall());
        // Tried again next time.
        let _ = guards.store.save().await;
    }
    tokio::time::sleep(TEND_EVERY).await;
}
