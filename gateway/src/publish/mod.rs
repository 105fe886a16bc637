//! Publishes gateway replicas as the endpoints of the `kubernetes` Service.
//!
//! There is no leader. Every second, each ready replica reads the EndpointSlice, renews its heartbeat
//! in a shared Lease, and corrects the slice by compare-and-swap. The slice is read first, so every
//! live replica that it lists has a heartbeat in the Lease. It is never left empty.

mod address;
mod connector;
mod endpoints;
mod members;
mod objects;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sluice_core::runtime::clock;
use sluice_core::runtime::drain::Drain;
use sluice_proxy::upstream::Cluster;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::connector::Connector;
use self::members::Members;
use crate::direct_api::Api;

pub(crate) use address::{local_address, node_address};
pub(crate) use objects::Slice;

/// The Lease in the namespace `default` that holds the heartbeats.
pub(crate) const LEASE: &str = "sluice-gateways";

const INTERVAL: Duration = Duration::from_secs(1);

/// Short enough to try another apiserver before the other replicas give up on this one.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The longest that withdrawing delays a shutdown. After that, the other replicas do it.
const WITHDRAW_MAX: Duration = Duration::from_secs(3);

/// A condition that lasts is logged this often.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// This process, as the publisher sees it.
pub(crate) struct Replica {
    /// A wildcard stands for the local address that routes to an apiserver.
    pub(crate) address: SocketAddr,
    pub(crate) cluster: Box<dyn Fn() -> Option<Arc<Cluster>> + Send + Sync>,
    pub(crate) is_ready: Box<dyn Fn() -> bool + Send + Sync>,
    pub(crate) drain: Drain,
    pub(crate) writes_endpoints: bool,
}

/// The running task.
pub(crate) struct Publisher {
    leave: CancellationToken,
    task: JoinHandle<Option<Option<bool>>>,
}

impl Publisher {
    /// `stop` ends it without withdrawing, as a process must whose successor has the same address.
    pub(crate) fn spawn(replica: Replica, stop: CancellationToken) -> Self {
        let leave = CancellationToken::new();
        let replica = Arc::new(replica);
        let published = watch::Sender::default();
        if replica.writes_endpoints {
            let following = endpoints::follow(Arc::clone(&replica), published.subscribe());
            tokio::spawn(stop.clone().run_until_cancelled_owned(Box::pin(following)));
        }
        let task = Task {
            replica,
            connector: Connector::default(),
            published,
            members: Members::default(),
            joined: None,
            is_listed: false,
            has_other_replicas: None,
            warnings: Warnings::default(),
        };
        let running = stop.run_until_cancelled_owned(Box::pin(task.run(leave.clone())));
        let task = tokio::spawn(running);
        Publisher { leave, task }
    }
}

/// Takes this replica out of the Service. Returns whether other replicas remain in it, or `None` if
/// that is unknown.
pub(crate) async fn withdraw(publisher: Option<Publisher>) -> Option<bool> {
    let Publisher { leave, task } = publisher?;
    leave.cancel();
    let Ok(finished) = tokio::time::timeout(WITHDRAW_MAX, task).await else {
        tracing::warn!("could not withdraw from the kubernetes Service in time");
        return None;
    };
    finished.ok().flatten().flatten()
}

#[derive(Debug, thiserror::Error)]
enum PublishError {
    #[error("its cluster is not configured")]
    NoCluster,
    #[error("no apiserver is ready")]
    NoApiserver,
    #[error("cannot find this host's address; set kubernetesService.advertiseAddress")]
    NoAddress,
    #[error(transparent)]
    Request(#[from] sluice_kube::Error),
}

struct Task {
    replica: Arc<Replica>,
    connector: Connector,
    /// What the slice listed at the last heartbeat.
    published: watch::Sender<BTreeSet<SocketAddr>>,
    members: Members,
    /// The address under which this replica may have a heartbeat.
    joined: Option<SocketAddr>,
    is_listed: bool,
    /// What this replica saw in the Service when it withdrew.
    has_other_replicas: Option<bool>,
    warnings: Warnings,
}

impl Task {
    async fn run(mut self, leave: CancellationToken) -> Option<bool> {
        while !self.replica.drain.is_handed_over() {
            let is_leaving = leave.is_cancelled();
            self.has_other_replicas = None;
            let is_ready = !is_leaving && (self.replica.is_ready)();
            if (is_ready || self.joined.is_some())
                && let Err(error) = self.step(is_ready).await
            {
                self.warnings
                    .log(format!("cannot update the kubernetes Service: {error}"));
            }
            if !is_leaving {
                leave
                    .run_until_cancelled(tokio::time::sleep(INTERVAL))
                    .await;
            } else if self.joined.is_some() {
                tokio::time::sleep(INTERVAL / 10).await;
            } else {
                return self.has_other_replicas;
            }
        }
        None
    }

    async fn step(&mut self, is_ready: bool) -> Result<(), PublishError> {
        let cluster = (self.replica.cluster)().ok_or(PublishError::NoCluster)?;
        let api = self.connector.take(&cluster).await?;
        let own = match self.joined {
            Some(own) => own,
            None => self.own_address(&api, &cluster).await?,
        };
        self.joined = Some(own);
        match is_ready {
            true => self.renew(&api, own).await?,
            false => self.leave(&api, own).await?,
        }
        self.connector.keep(api);
        Ok(())
    }

    async fn own_address(&self, api: &Api, cluster: &Cluster) -> Result<SocketAddr, PublishError> {
        let address = self.replica.address;
        if !address.ip().is_unspecified() {
            return Ok(address);
        }
        let ip = node_address(api, &cluster.usable_endpoints()).await?;
        Ok(SocketAddr::new(
            ip.ok_or(PublishError::NoAddress)?,
            address.port(),
        ))
    }

    async fn renew(&mut self, api: &Api, own: SocketAddr) -> Result<(), PublishError> {
        let slice = Slice::read(api).await?;
        let value = clock::wall().as_millis().to_string();
        let heartbeats = objects::heartbeat(api, own, Some(&value)).await?;
        self.members.observe(heartbeats.into_iter());
        let mut wanted = self.members.others(&slice.listed, own);
        if let Some(other) = wanted.first().filter(|it| it.port() != own.port()) {
            self.warnings.log(format!(
                "not joining the kubernetes Service as {own}, because {other} is in it; all replicas need the same port"
            ));
            return Ok(());
        }
        wanted.insert(own);
        if self.is_listed && !slice.is_of_gateways {
            self.warnings.log(
                "the endpoints of the kubernetes Service were overwritten; start every apiserver with --endpoint-reconciler-type=none".to_owned(),
            );
        }
        if wanted != slice.listed || !slice.is_of_gateways {
            if !slice.replace(api, &wanted).await? {
                return Ok(());
            }
            tracing::info!(endpoints = ?wanted, "updated the kubernetes Service");
        }
        self.is_listed = true;
        self.published.send_replace(wanted);
        if let Some(dead) = self.members.expired().filter(|it| *it != own) {
            objects::heartbeat(api, dead, None).await?;
        }
        Ok(())
    }

    async fn leave(&mut self, api: &Api, own: SocketAddr) -> Result<(), PublishError> {
        let slice = Slice::read(api).await?;
        let heartbeats = objects::heartbeat(api, own, None).await?;
        self.members.observe(heartbeats.into_iter());
        let others = self.members.others(&slice.listed, own);
        if slice.is_of_gateways && slice.listed.contains(&own) {
            self.has_other_replicas = Some(!others.is_empty());
            if others.is_empty() {
                tracing::warn!(
                    "this was the last replica in the kubernetes Service; pods cannot reach the API until a gateway is ready"
                );
            } else if slice.replace(api, &others).await? {
                tracing::info!("withdrew from the kubernetes Service");
            } else {
                return Ok(());
            }
        }
        (self.joined, self.is_listed) = (None, false);
        Ok(())
    }
}

/// Logs a message that repeats only once in `WARN_EVERY`.
#[derive(Default)]
struct Warnings {
    last: Option<(String, Instant)>,
}

impl Warnings {
    fn log(&mut self, message: String) {
        let now = clock::now();
        let is_repeat = |(last, at): &(String, Instant)| *last == message && now < *at + WARN_EVERY;
        if !self.last.as_ref().is_some_and(is_repeat) {
            tracing::warn!("{message}");
            self.last = Some((message, now));
        }
    }
}
