//! Shares deletion counts, latches and overrides between replicas, through one Lease.
//!
//! ```text
//!   requests --tickets--> writer:  read the Lease
//!            <---draft---          each waiting request decides on the same draft
//!            <--outcome--          write it if it changed, on condition of the version that was read
//! ```
//! After a conflict the requests decide again, so each decision follows from all earlier ones, and
//! no clock matters for that. A replica has one such round in flight, however many requests wait.
//!
//! If the Lease is optional and an apiserver refuses it, the writer makes the ledger the replica's
//! own again. Each poll then only tries a write, and sharing resumes when one is accepted.

mod lease;
mod skew;
mod writer;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use sluice_core::runtime::clock;
use sluice_proxy::upstream::Cluster;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::rules::{Ledger, LoadError, SharedState};
use lease::Written;
use skew::Skew;
pub(crate) use writer::random;
use writer::{Status, Ticket, Writer};

/// Requests that wait for a round: more than apiservers admit at once.
const WAITING_MAX: usize = 4096;

/// Where replicas share their state.
#[derive(Clone, Debug)]
pub struct SharedSpec {
    /// The Lease's namespace.
    pub namespace: String,
    /// The Lease's name.
    pub name: String,
    /// How long a request waits for it.
    pub timeout: Duration,
    /// If false, a replica keeps its own state while an apiserver refuses the Lease.
    pub is_required: bool,
}

/// Why the Lease cannot be used. Callers are shown the text, so it has no message of an apiserver.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    #[error("could not be read or written within {0:?}")]
    Timeout(Duration),
    #[error("has too many requests waiting for it")]
    Busy,
    // An apiserver that has not loaded its RBAC objects yet also responds with 403.
    #[error(
        "is forbidden to the gateway (403; if that lasts, grant its user get, create and update)"
    )]
    Forbidden,
    #[error("cannot be read or written ({0})")]
    Status(StatusCode),
    #[error("cannot be reached")]
    Unreachable,
    #[error("is damaged (delete it, and the replicas will restore it)")]
    Damaged,
    #[error("has format version {0}, which this release does not know (upgrade this replica)")]
    Version(u32),
    #[error("is full (delete it after you have removed some limits)")]
    Full,
}

impl Failure {
    /// Whether only an administrator can end it. A write gets 404 if the namespace is missing, or
    /// the server creates nothing by an update.
    fn is_refusal(&self) -> bool {
        matches!(
            self,
            Failure::Forbidden | Failure::Status(StatusCode::NOT_FOUND)
        )
    }
}

impl From<LoadError> for Failure {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Damaged(_) => Failure::Damaged,
            LoadError::Version(version) => Failure::Version(version),
        }
    }
}

/// A [`Failure`] with the Lease's name.
#[derive(Debug, thiserror::Error)]
#[error("the Lease {lease} {failure}")]
pub(crate) struct Unavailable {
    lease: String,
    failure: Failure,
}

/// The handle of one cluster's Lease. Its writer ends when it is dropped.
pub(crate) struct Sharing {
    spec: SharedSpec,
    tickets: mpsc::Sender<Ticket>,
    /// Started on first use, because a configuration is also assembled without a runtime.
    writer: Mutex<Option<Writer>>,
    status: Arc<Status>,
    ledger: Arc<Ledger>,
    failures: AtomicU64,
}

impl Sharing {
    pub(crate) fn new(cluster: &str, spec: SharedSpec, ledger: Arc<Ledger>) -> Self {
        let (tickets, queue) = mpsc::channel(WAITING_MAX);
        let status = Arc::new(Status::default());
        let writer = Writer::new(
            cluster,
            spec.clone(),
            Arc::clone(&ledger),
            Arc::clone(&status),
            queue,
        );
        Sharing {
            spec,
            tickets,
            writer: Mutex::new(Some(writer)),
            status,
            ledger,
            failures: AtomicU64::new(0),
        }
    }

    /// False while this replica keeps its own state, because an optional Lease was refused.
    pub(crate) fn is_in_use(&self) -> bool {
        self.ledger.is_shared()
    }

    /// As `NAMESPACE/NAME`.
    pub(crate) fn lease(&self) -> String {
        format!("{}/{}", self.spec.namespace, self.spec.name)
    }

    /// The apiservers' time.
    pub(crate) fn now(&self) -> Duration {
        self.status.skew.correct(clock::wall())
    }

    /// Why the last round failed.
    pub(crate) fn failure(&self) -> Option<Unavailable> {
        let failure = self.status.failure.lock().clone();
        failure.map(|it| self.unavailable(it))
    }

    /// How many client requests could not use the Lease.
    pub(crate) fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    fn unavailable(&self, failure: Failure) -> Unavailable {
        let lease = self.lease();
        Unavailable { lease, failure }
    }

    /// Has the ledger's copy refreshed, without waiting for it.
    pub(crate) fn poll(&self, cluster: &Arc<Cluster>) {
        // A full queue leads to a round as well.
        let _ = self.enqueue(cluster);
    }

    fn enqueue(&self, cluster: &Arc<Cluster>) -> Result<oneshot::Receiver<writer::Offer>, Failure> {
        if let Some(writer) = self.writer.lock().take() {
            tokio::spawn(writer.run());
        }
        let cluster = Arc::clone(cluster);
        let (offer, offered) = oneshot::channel();
        let sent = self.tickets.try_send(Ticket { cluster, offer });
        sent.map(|()| offered).map_err(|_| Failure::Busy)
    }

    /// As [`Sharing::transact`], for a client's request. While rounds time out it fails at once, so
    /// that requests do not pile up, here or in the apiservers that call the webhook.
    pub(crate) async fn transact_for_client<T>(
        &self,
        cluster: &Arc<Cluster>,
        apply: impl FnMut(&mut SharedState, Duration) -> T,
        undo: impl Fn(T),
    ) -> Result<T, Unavailable> {
        let result = match self.failure() {
            Some(why) if matches!(why.failure, Failure::Timeout(_)) => Err(why),
            _ => self.transact(cluster, apply, undo).await,
        };
        let has_failed = result.is_err() && self.is_in_use();
        self.failures
            .fetch_add(has_failed.into(), Ordering::Relaxed);
        result
    }

    /// Calls `apply` on the current state and time until its changes are stored. `undo` gets each
    /// result that is discarded.
    ///
    /// After an error or a cancellation, the changes may still be stored.
    pub(crate) async fn transact<T>(
        &self,
        cluster: &Arc<Cluster>,
        mut apply: impl FnMut(&mut SharedState, Duration) -> T,
        undo: impl Fn(T),
    ) -> Result<T, Unavailable> {
        let deadline = Instant::now() + self.spec.timeout;
        let timeout = || self.unavailable(Failure::Timeout(self.spec.timeout));
        while Instant::now() < deadline {
            let offered = self.enqueue(cluster).map_err(|it| self.unavailable(it))?;
            let Ok(Ok(offer)) = timeout_at(deadline, offered).await else {
                break;
            };
            let turn = offer.map_err(|it| self.unavailable(it))?;
            let Some((result, outcome)) = turn.take(&mut apply) else {
                continue;
            };
            let failure = match timeout_at(deadline, outcome).await {
                Ok(Ok(Ok(Written::Stored))) => return Ok(result),
                Ok(Ok(Err(failure))) => Some(failure),
                // A conflict, or the deadline, which ends the loop.
                _ => None,
            };
            undo(result);
            if let Some(failure) = failure {
                return Err(self.unavailable(failure));
            }
        }
        Err(timeout())
    }
}
