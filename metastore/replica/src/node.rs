//! What the store calls, and what it shares with the driver task that talks to the engine.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_metastore::engine::{AppendDone, Batch, Epoch};
use sluice_metastore::replication::{
    Forwarded, Pending, ReplicaCounts, ReplicaStatus, Replication,
};
use sluice_metastore::stats::Timings;
use sluice_metastore::txn::{Txn, TxnResult};
use sluice_metastore::{Error, LeaseId, LeaseView, Revision};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::error::stopped;
use crate::format::{Checkpoint, Head};
use crate::forward::{self, Connection, Reachability};
use crate::head_check::{self, HeadCheck};
use crate::marker::Marker;
use crate::open::TIMEOUTS_PER_LEASE;
use crate::{ReplicaError, ReplicaOptions, checkpoint};

/// etcd's own timeout for a request.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(7);
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failed checkpoint.
const CHECKPOINT_PAUSE: Duration = Duration::from_secs(5);
/// The least time between two warnings about slow commits.
const SLOW_WARNING_PAUSE: Duration = Duration::from_secs(30);

/// Where writes go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// No leader is known.
    Unknown,
    Local,
    Remote(Remote),
}

/// A leader other than this replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Remote {
    pub(crate) url: String,
    pub(crate) epoch: u64,
    /// Whether its version checks the store and the epoch of a forwarded request.
    pub(crate) checks_requests: bool,
}

/// Work that only the leader of `epoch` may do.
pub(crate) struct Job {
    pub(crate) epoch: u64,
    pub(crate) work: Work,
}

pub(crate) enum Work {
    Append(Batch, AppendDone),
    /// Swap the head, with this checkpoint if there is one, and return the new head.
    Swap(Option<Checkpoint>, oneshot::Sender<Head>),
}

/// A read that waits for the replica to be up to date.
pub(crate) type Barrier = oneshot::Sender<Result<(), Error>>;

/// The driver's ends of the node's queues. The store bounds both.
pub(crate) struct Queues {
    pub(crate) jobs: mpsc::UnboundedReceiver<Job>,
    pub(crate) barriers: mpsc::UnboundedReceiver<Barrier>,
}

/// What the replica last learned from the engine.
pub(crate) struct View {
    /// When it was last known to be up to date.
    pub(crate) synced: Instant,
    /// The last error since then.
    pub(crate) error: Option<ReplicaError>,
    /// Whether the other replicas are known to have lost the engine too.
    pub(crate) is_outage_shared: bool,
    /// The head as stored. The next three fields come from it.
    pub(crate) stored_head: Bytes,
    /// The swaps that appended nothing, since the store was created.
    pub(crate) heartbeats: u64,
    pub(crate) epoch: u64,
    pub(crate) marker: Marker,
    pub(crate) members: Vec<(String, String)>,
    /// False until the member list has been read.
    pub(crate) is_only_member: bool,
    pub(crate) counts: ReplicaCounts,
    pub(crate) leader: Reachability,
    slow_warning: Option<Instant>,
}

pub(crate) struct Node {
    pub(crate) options: ReplicaOptions,
    pub(crate) store_id: String,
    /// Distinguishes this process from an earlier one at the same URL.
    pub(crate) instance: String,
    pub(crate) route: watch::Sender<Route>,
    pub(crate) view: Mutex<View>,
    pub(crate) connection: Connection,
    pub(crate) head_check: HeadCheck,
    /// Cancelled to give up leadership for good, and by the driver once it has.
    pub(crate) leaving: CancellationToken,
    pub(crate) left: CancellationToken,
    pub(crate) closed: CancellationToken,
    jobs: mpsc::UnboundedSender<Job>,
    barriers: mpsc::UnboundedSender<Barrier>,
    pub(crate) quota: u64,
    /// What the newest checkpoint will free once the log is trimmed.
    pub(crate) untrimmed: AtomicU64,
    checkpoint_size: AtomicU64,
    log_size: AtomicU64,
    checkpoint_result: Mutex<Option<oneshot::Receiver<Result<(), ReplicaError>>>>,
    checkpoint_failed: Mutex<Option<Instant>>,
    saved: tokio::sync::Mutex<Marker>,
    runtime: Handle,
    this: Weak<Node>,
}

impl Node {
    pub(crate) fn new(options: ReplicaOptions, head: &Head, quota: u64) -> (Arc<Node>, Queues) {
        let (job_sender, jobs) = mpsc::unbounded_channel();
        let (barrier_sender, barriers) = mpsc::unbounded_channel();
        let node = Arc::new_cyclic(|this| Node {
            store_id: head.store_id.clone(),
            instance: uuid::Uuid::new_v4().to_string(),
            route: watch::Sender::new(Route::Unknown),
            view: Mutex::new(View {
                synced: Instant::now(),
                error: None,
                is_outage_shared: false,
                stored_head: Bytes::new(),
                heartbeats: 0,
                epoch: head.epoch,
                marker: Marker::of(head),
                members: vec![(options.name.clone(), options.url.clone())],
                is_only_member: false,
                counts: ReplicaCounts::default(),
                leader: Reachability::default(),
                slow_warning: None,
            }),
            connection: Connection::default(),
            head_check: HeadCheck::default(),
            leaving: CancellationToken::new(),
            left: CancellationToken::new(),
            closed: CancellationToken::new(),
            jobs: job_sender,
            barriers: barrier_sender,
            quota,
            untrimmed: AtomicU64::new(0),
            checkpoint_size: AtomicU64::new(0),
            log_size: AtomicU64::new(0),
            checkpoint_result: Mutex::new(None),
            checkpoint_failed: Mutex::new(None),
            saved: tokio::sync::Mutex::default(),
            runtime: Handle::current(),
            this: this.clone(),
            options,
        });
        (node, Queues { jobs, barriers })
    }

    /// Records that the replica is up to date with `head`.
    pub(crate) fn synced(&self, head: &Head, stored: &Bytes) {
        let (checkpoint, log) = head.sizes();
        self.checkpoint_size.store(checkpoint, Ordering::Relaxed);
        self.log_size.store(log, Ordering::Relaxed);
        let mut view = self.view.lock();
        view.synced = Instant::now();
        view.stored_head.clone_from(stored);
        view.heartbeats = head.version.saturating_sub(head.end.position);
        view.epoch = head.epoch;
        view.marker.advance(head);
    }

    /// Ends a series of errors.
    pub(crate) fn succeeded(&self) {
        if self.view.lock().error.take().is_some() {
            tracing::info!("the engine is available again");
        }
    }

    /// Records an error of the engine. Only the first in a row is logged.
    pub(crate) fn failed(&self, error: &ReplicaError) {
        let mut view = self.view.lock();
        view.counts.engine_errors += 1;
        let is_first = view.error.replace(error.clone()).is_none();
        drop(view);
        if is_first {
            tracing::warn!(%error, "a request to the engine failed; retrying");
        }
    }

    /// Records how long a commit in the engine took.
    pub(crate) fn committed(&self, took: Duration) {
        let lease = self.options.lease;
        if took <= lease / TIMEOUTS_PER_LEASE {
            return;
        }
        let mut view = self.view.lock();
        view.counts.slow_commits += 1;
        if view
            .slow_warning
            .is_none_or(|at| at.elapsed() > SLOW_WARNING_PAUSE)
        {
            view.slow_warning = Some(Instant::now());
            drop(view);
            tracing::warn!(
                ?took,
                ?lease,
                "a commit in the engine took more than a third of the leader lease: check the engine's disks and standbys, or raise --replica-leader-lease"
            );
        }
    }

    /// The unused part of the quota.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.quota.saturating_sub(Replication::size(self))
    }

    pub(crate) fn is_engine_full(&self) -> bool {
        matches!(self.view.lock().error, Some(ReplicaError::Full(_)))
    }

    /// The engine's last error, once it has been failing for longer than the lease.
    pub(crate) fn outage(&self) -> Option<String> {
        let view = self.view.lock();
        view.error
            .as_ref()
            .map(ToString::to_string)
            .filter(|_| view.synced.elapsed() > self.options.lease)
    }

    /// As [`Node::outage`], but only if clients may fare better on another replica.
    pub(crate) fn cut_off(&self) -> Option<String> {
        let reason = self.outage()?;
        let view = self.view.lock();
        (!view.is_only_member && !view.is_outage_shared).then_some(reason)
    }

    pub(crate) fn set_route(&self, route: Route) {
        self.route.send_if_modified(|current| {
            let is_new = *current != route;
            if let (true, Route::Remote(Remote { url, epoch, .. })) = (is_new, &route) {
                tracing::info!(leader = url, epoch, "following a leader");
            }
            *current = route;
            is_new
        });
    }

    /// See [`Work::Swap`].
    pub(crate) async fn swap_as_leader(
        &self,
        epoch: u64,
        checkpoint: Option<Checkpoint>,
    ) -> Result<Head, ReplicaError> {
        let (reply, head) = oneshot::channel();
        let work = Work::Swap(checkpoint, reply);
        drop(self.jobs.send(Job { epoch, work }));
        let deposed = |_| ReplicaError::Fatal("this replica is no longer the leader".to_owned());
        head.await.map_err(deposed)
    }

    pub(crate) async fn save_marker(&self) -> Result<(), ReplicaError> {
        let mut saved = self.saved.lock().await;
        let marker = self.view.lock().marker.clone();
        if *saved != marker {
            let (copy, dir) = (marker.clone(), self.options.data_dir.clone());
            let result = tokio::task::spawn_blocking(move || copy.save(&dir)).await;
            result.map_err(|error| ReplicaError::Fatal(error.to_string()))??;
            *saved = marker;
        }
        Ok(())
    }
}

/// The size of the log at which the next checkpoint is due. Waiting until the log is as large as
/// the checkpoint keeps the cost per write constant, but the log must not use up the quota.
fn checkpoint_threshold(wanted: u64, checkpoint: u64, quota: u64) -> u64 {
    let room = (quota.saturating_sub(checkpoint) / 2).max(quota / 16);
    wanted.max(checkpoint).min(room)
}

impl Replication for Node {
    fn append(&self, epoch: Epoch, batch: Batch, done: AppendDone) {
        let work = Work::Append(batch, done);
        // The store treats a callback that is dropped as a failed append.
        drop(self.jobs.send(Job {
            epoch: epoch.0,
            work,
        }));
    }

    fn batch_delay(&self) -> Duration {
        self.options.batch_delay
    }

    fn is_checkpoint_due(&self) -> bool {
        let checkpoint = self.checkpoint_size.load(Ordering::Relaxed);
        let threshold = checkpoint_threshold(self.options.checkpoint_bytes, checkpoint, self.quota);
        self.log_size.load(Ordering::Relaxed) > threshold
            && self
                .checkpoint_failed
                .lock()
                .is_none_or(|at| at.elapsed() > CHECKPOINT_PAUSE)
    }

    /// Passes the chunks to a task, because this runs on a thread outside the runtime.
    fn checkpoint(
        &self,
        epoch: Epoch,
        position: u64,
        chunks: &mut dyn Iterator<Item = Result<Bytes, Error>>,
    ) -> Result<(), Error> {
        let node = self.this.upgrade().ok_or_else(|| stopped("closed"))?;
        let (sender, receiver) = mpsc::channel(2);
        let (reply, result) = oneshot::channel();
        let leaving = self.leaving.clone();
        self.runtime
            .spawn(leaving.run_until_cancelled_owned(async move {
                drop(reply.send(checkpoint::take(node, epoch.0, position, receiver).await));
            }));
        for chunk in chunks.map(|chunk| chunk.map(Some)).chain([Ok(None)]) {
            if sender.blocking_send(chunk?).is_err() {
                break;
            }
        }
        *self.checkpoint_result.lock() = Some(result);
        Ok(())
    }

    fn finish_checkpoint(&self) -> Result<(), Error> {
        let Some(result) = self.checkpoint_result.lock().take() else {
            return Ok(());
        };
        let result = result.blocking_recv();
        *self.checkpoint_failed.lock() = (!matches!(result, Ok(Ok(())))).then(Instant::now);
        result.map_err(stopped)?.map_err(stopped)
    }

    fn size(&self) -> u64 {
        let sizes = [&self.checkpoint_size, &self.log_size, &self.untrimmed];
        sizes.iter().map(|it| it.load(Ordering::Relaxed)).sum()
    }

    fn appends(&self) -> Timings {
        self.view.lock().counts.appends
    }

    fn barrier(&self) -> Pending<'_, ()> {
        Box::pin(async {
            if let Some(reason) = self.cut_off() {
                return Err(stopped(reason));
            }
            let (reply, result) = oneshot::channel();
            self.barriers.send(reply).map_err(stopped)?;
            tokio::select! {
                biased;
                result = tokio::time::timeout(BARRIER_TIMEOUT, result) => {
                    result.map_err(stopped)?.map_err(stopped)?
                }
                // The driver may be waiting for a commit.
                result = head_check::wait(self) => result,
            }
        })
    }

    fn txn<'a>(&'a self, txn: &'a Txn) -> Forwarded<'a, TxnResult> {
        Box::pin(forward::txn(self, txn))
    }

    fn compact(&self, at: Revision) -> Forwarded<'_, Revision> {
        Box::pin(forward::compact(self, at))
    }

    fn lease_grant(&self, id: LeaseId, ttl: Duration) -> Forwarded<'_, (LeaseId, Duration)> {
        Box::pin(forward::lease_grant(self, id, ttl))
    }

    fn lease_revoke(&self, id: LeaseId) -> Forwarded<'_, Revision> {
        Box::pin(forward::lease_revoke(self, id))
    }

    fn lease_renew(&self, id: LeaseId) -> Forwarded<'_, Duration> {
        Box::pin(forward::lease_renew(self, id))
    }

    fn lease_remaining(&self, id: LeaseId) -> Forwarded<'_, LeaseView> {
        Box::pin(forward::lease_remaining(self, id))
    }

    fn disarm(&self, member_id: u64) -> Forwarded<'_, bool> {
        Box::pin(forward::disarm(self, member_id))
    }

    fn status(&self) -> ReplicaStatus {
        let mut status = ReplicaStatus::default();
        status.url.clone_from(&self.options.url);
        status.is_engine_full = self.is_engine_full();
        let route = self.route.borrow().clone();
        let view = self.view.lock();
        match route {
            Route::Unknown => {}
            Route::Local => status.leader = Some(self.options.url.clone()),
            Route::Remote(leader) => {
                let (lease, now) = (self.options.lease, Instant::now());
                status.forwarding_error = view.leader.unreachable_reason(&leader.url, lease, now);
                status.leader_alarm = view.leader.alarm;
                status.leader = Some(leader.url);
            }
        }
        status.epoch = view.epoch;
        status.members.clone_from(&view.members);
        status.counts = view.counts;
        status.engine_error = view.error.as_ref().map(ToString::to_string);
        let behind = || "this replica is not up to date with the engine".to_owned();
        let is_isolated = view.synced.elapsed() > self.options.lease;
        status.isolated = is_isolated.then(|| status.engine_error.clone().unwrap_or_else(behind));
        status
    }

    fn store_id(&self) -> Option<&str> {
        Some(&self.store_id)
    }

    fn leading_epoch(&self) -> Option<u64> {
        let is_leader = *self.route.borrow() == Route::Local;
        is_leader.then(|| self.view.lock().epoch)
    }

    fn hand_over(&self) -> Pending<'_, ()> {
        Box::pin(async {
            self.leaving.cancel();
            let left = tokio::time::timeout(HANDOVER_TIMEOUT, self.left.cancelled()).await;
            self.left.cancel();
            self.save_marker().await.map_err(stopped)?;
            left.map_err(|_| stopped("the engine did not respond in time"))
        })
    }

    fn close(&self) {
        self.closed.cancel();
        self.leaving.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_get_rarer_with_size_and_come_before_the_quota_is_used_up() {
        assert_eq!(checkpoint_threshold(256, 10, 8000), 256);
        assert_eq!(checkpoint_threshold(256, 2000, 8000), 2000);
        assert_eq!(checkpoint_threshold(256, 6000, 8000), 1000);
        assert_eq!(checkpoint_threshold(256, 7900, 8000), 500);
        assert_eq!(checkpoint_threshold(256, 0, 100), 50);
    }
}
