//! Causes a write of the EndpointSlice when this replica joins the Service or leaves it, and reports
//! what the Service lists. It sends nothing until the live checks have found `pods.yaml` applied.

use std::sync::Arc;
use std::time::Duration;

use sluice_core::runtime::clock;
use sluice_proxy::upstream::Cluster;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::address::local_addresses;
use super::connector::Connector;
use super::{Listing, PublishError, Setup, Slice, Webhook, Write};
use crate::direct_api::Api;

/// Half the apiservers' own interval. At rest, a step is one small read.
const INTERVAL: Duration = Duration::from_secs(5);

/// The longest that withdrawing delays a shutdown. After that, an apiserver's next write does it.
const WITHDRAW_MAX: Duration = Duration::from_secs(5);

/// Steps that may fail in a row without a report, as they do when an apiserver restarts.
const FAILURES_MAX: u32 = 2;

/// Takes a cluster's name, what its Service lists, and why it does not list this replica.
type Report = Box<dyn Fn(&str, Listing, Option<&PublishError>) + Send + Sync>;

/// The running task.
pub(crate) struct Publisher {
    leave: CancellationToken,
    task: JoinHandle<Option<()>>,
}

impl Publisher {
    /// `stop` ends it without withdrawing, as a process must whose successor has the same address.
    pub(crate) fn spawn(webhook: Arc<Webhook>, report: Report, stop: CancellationToken) -> Self {
        let leave = CancellationToken::new();
        let task = Task {
            webhook,
            report,
            connector: Connector::default(),
            listing: Listing::default(),
            failures: 0,
        };
        let running = stop.run_until_cancelled_owned(Box::pin(task.run(leave.clone())));
        let task = tokio::spawn(running);
        Publisher { leave, task }
    }
}

/// Takes this replica out of the Service.
pub(crate) async fn withdraw(Publisher { leave, task }: Publisher) {
    leave.cancel();
    if tokio::time::timeout(WITHDRAW_MAX, task).await.is_err() {
        tracing::warn!("could not withdraw from the kubernetes Service in time");
    }
}

struct Task {
    webhook: Arc<Webhook>,
    report: Report,
    connector: Connector,
    listing: Listing,
    failures: u32,
}

impl Task {
    async fn run(mut self, leave: CancellationToken) {
        leave.run_until_cancelled(self.follow()).await;
        self.webhook.state.lock().is_leaving = true;
        let is_applied = *self.webhook.replica.setup.borrow() != Setup::NotApplied;
        let Some(cluster) = (self.webhook.replica.cluster)().filter(|_| is_applied) else {
            return;
        };
        // The first apiserver may be stopping together with this replica.
        for _ in 0..=FAILURES_MAX {
            match self.leave(&cluster).await {
                Ok(()) => return tracing::info!("withdrew from the kubernetes Service"),
                Err(error) => {
                    tracing::warn!("cannot withdraw from the kubernetes Service: {error}")
                }
            }
        }
    }

    async fn follow(&mut self) {
        let mut changes = self.webhook.replica.setup.clone();
        loop {
            let setup = *changes.borrow_and_update();
            if let Some(cluster) = (self.webhook.replica.cluster)() {
                self.listing.is_applied = setup != Setup::NotApplied;
                self.find_addresses(&cluster).await;
                let problem = self.step(&cluster, setup).await.err();
                self.report(&cluster.name(), problem.as_ref());
            }
            if let Ok(Err(_)) = tokio::time::timeout(INTERVAL, changes.changed()).await {
                // The checks have stopped, which is no reason to withdraw.
                return std::future::pending().await;
            }
        }
    }

    /// The addresses must be known before the first call, which may come before any check.
    async fn find_addresses(&self, cluster: &Cluster) {
        let is_known = !self.webhook.state.lock().local_addresses.is_empty();
        if is_known && !self.listing.is_applied {
            return;
        }
        let listener = self.webhook.replica.listens_on;
        let mut found = vec![listener];
        if listener.is_unspecified() {
            let urls = Vec::from_iter(cluster.endpoints().into_iter().map(|endpoint| endpoint.id));
            found = local_addresses(&urls).await;
            found.retain(|ip| ip.is_ipv4() || listener.is_ipv6());
        }
        // A lookup that fails must not take the replica out of the Service.
        if !found.is_empty() {
            self.webhook.state.lock().local_addresses = found;
        }
    }

    fn report(&mut self, cluster: &str, problem: Option<&PublishError>) {
        self.failures = problem.map_or(0, |_| self.failures.saturating_add(1));
        // Other checks say why a replica cannot serve, or reaches no apiserver.
        let is_own = self.webhook.is_willing() && !self.webhook.replica.serving.is_cut_off();
        let problem = problem.filter(|_| is_own && self.failures > FAILURES_MAX);
        if let Some(error) = problem.filter(|_| self.failures == FAILURES_MAX + 1) {
            let fix = error.fix();
            tracing::warn!(fix, "cannot join the kubernetes Service: {error}");
        }
        (self.report)(cluster, self.listing, problem);
    }

    async fn step(&mut self, cluster: &Cluster, setup: Setup) -> Result<(), PublishError> {
        if setup == Setup::NotApplied {
            self.listing.gateways = 0;
            self.connector = Connector::default();
            return Ok(());
        }
        let api = self.connector.take(cluster).await?;
        let stored = Slice::read(&api).await?;
        self.listing.gateways = stored.gateways().len();
        let is_asked = self.webhook.state.lock().calls.are_arriving(clock::now());
        if self.webhook.is_willing() && !(is_asked && self.is_in(&stored)) {
            if setup != Setup::Usable {
                return Err(PublishError::Unchecked);
            }
            self.join(&api, &stored).await?;
        }
        self.connector.keep(api);
        Ok(())
    }

    fn is_in(&self, slice: &Slice) -> bool {
        let offered = self.webhook.state.lock().offered;
        offered.is_some_and(|own| slice.gateways().contains(&own))
    }

    /// Tries the write first. Through an apiserver that cannot reach the webhooks, it would send
    /// every pod to the apiservers.
    async fn join(&mut self, api: &Api, stored: &Slice) -> Result<(), PublishError> {
        let tried = Slice::rewrite(api, Write::DryRun).await?;
        if !self.is_in(&tried) {
            return Err(PublishError::NotListed);
        }
        if tried != *stored {
            let gateways = Slice::rewrite(api, Write::Real).await?.gateways();
            self.listing.gateways = gateways.len();
            tracing::info!(?gateways, "joined the kubernetes Service");
        }
        Ok(())
    }

    async fn leave(&mut self, cluster: &Cluster) -> Result<(), PublishError> {
        let api = self.connector.take(cluster).await?;
        Slice::rewrite(&api, Write::Real).await.map(drop)
    }
}
