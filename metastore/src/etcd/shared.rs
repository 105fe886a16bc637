//! The state that all of a listener's services share: the store, the member's identity and
//! counters.

use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio_util::sync::CancellationToken;

use super::admission::{Budget, ResponseBudget};
use super::alarms::Alarms;
use super::calls::Calls;
use super::counters::Counters;
use super::errors;
use super::proto::etcdserverpb::ResponseHeader;
use super::snapshot::SnapshotSlots;
use super::watch::progress_queue::ProgressPushes;
use crate::store::Store;
use crate::{Error, Revision};
use tonic::Status;

/// The etcd version reported to clients, which select features by it. 3.7 adds streamed lists.
pub const VERSION: &str = "3.7.3";
/// The cluster and storage version: [`VERSION`] with its patch number at zero, as etcd reports it.
pub(crate) const CLUSTER_SEMVER: &str = "3.7.0";
/// The version in downgrade responses.
pub(crate) const CLUSTER_VERSION: &str = "3.7";
/// The Raft term in headers. Clients only need it to be non-zero.
pub(crate) const TERM: u64 = 1;

/// This member's identity, as clients see it.
pub(crate) struct Member {
    pub(crate) cluster_id: u64,
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) client_urls: Vec<String>,
    /// Reported, but never used.
    pub(crate) peer_urls: Vec<String>,
}

impl Member {
    /// The ID is a hash of the name, so that it is stable across restarts.
    pub(crate) fn new(name: String, client_urls: Vec<String>, peer_urls: Vec<String>) -> Self {
        Member {
            cluster_id: id_of("cluster", "sluice"),
            id: id_of("member", &name),
            name,
            client_urls,
            peer_urls,
        }
    }
}

/// The member ID of a replica. Names need not be unique, but URLs are.
pub(crate) fn replica_id(url: &str) -> u64 {
    id_of("replica", url)
}

fn id_of(kind: &str, name: &str) -> u64 {
    let mut hash = Sha256::new();
    hash.update(kind.as_bytes());
    hash.update([0]);
    hash.update(name.as_bytes());
    let first = hash.finalize().into_iter().take(8);
    // Clients read zero as "none", so set the lowest bit.
    first.fold(0_u64, |id, byte| (id << 8) | u64::from(byte)) | 1
}

/// One per listener, behind an `Arc`.
pub(crate) struct Shared {
    pub(crate) store: Store,
    pub(crate) member: Member,
    pub(crate) counters: Counters,
    pub(crate) calls: Calls,
    pub(crate) alarms: Alarms,
    pub(crate) progress_pushes: ProgressPushes,
    pub(crate) response_budget: ResponseBudget,
    pub(crate) snapshots: SnapshotSlots,
    /// The budget for incomplete request bodies.
    pub(crate) bodies: Budget,
    /// Cancelled when the listener drains, which ends long-lived streams.
    pub(crate) stopping: CancellationToken,
    pub(crate) progress_interval: Duration,
    pub(crate) write_timeout: Duration,
    pub(crate) txn_ops_max: usize,
    pub(crate) request_bytes_max: usize,
}

/// etcd reads messages up to this much larger than its request limit.
const OVERHEAD_BYTES: usize = 512 * 1024;

impl Shared {
    /// The size limit of an incoming gRPC message.
    pub(crate) fn message_bytes_max(&self) -> usize {
        self.request_bytes_max.saturating_add(OVERHEAD_BYTES)
    }

    pub(crate) fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.member.cluster_id,
            member_id: self.member.id,
            revision: revision.to_wire(),
            raft_term: TERM,
        })
    }

    pub(crate) fn header_now(&self) -> Option<ResponseHeader> {
        self.header(self.store.revision())
    }

    /// Makes the next read linearizable, unless the client asked for a serializable one.
    pub(crate) async fn barrier(&self, is_serializable: bool) -> Result<(), Status> {
        if is_serializable || !self.store.is_replicated() {
            return Ok(());
        }
        self.with_write_timeout(self.store.barrier()).await
    }

    /// The leader's member ID, or zero for none, and its term.
    pub(crate) fn leader(&self) -> (u64, u64) {
        match self.store.replica_status() {
            Some(status) => (status.leader.as_deref().map_or(0, replica_id), status.epoch),
            None => (self.member.id, TERM),
        }
    }

    /// Why the store cannot serve writes and linearizable reads, if it cannot.
    pub(crate) fn unready_reason(&self) -> Option<String> {
        let of_replica = || self.store.replica_status()?.unready_reason();
        self.store.failure().or_else(of_replica)
    }

    /// Waits for a store operation. After the write timeout it returns etcd's timeout error,
    /// although the operation may still take effect.
    pub(crate) async fn with_write_timeout<T>(
        &self,
        change: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Status> {
        match tokio::time::timeout(self.write_timeout, change).await {
            Ok(outcome) => outcome.map_err(|error| errors::status(&error)),
            Err(_elapsed) => Err(errors::timed_out()),
        }
    }
}
