//! The Maintenance service: status, alarms, hashes, snapshots and defragmentation.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use super::proto::etcdserverpb as pb;
use super::proto::etcdserverpb::downgrade_request::DowngradeAction;
use super::proto::etcdserverpb::maintenance_server::Maintenance;
use super::response::number;
use super::shared::{CLUSTER_SEMVER, CLUSTER_VERSION, Shared, VERSION};
use super::{access, alarms, errors};

/// The size of an empty store's lock file. etcdctl divides by the size, so it must not be zero.
const EMPTY_BYTES: u64 = 8192;

pub(crate) struct MaintenanceService(pub(crate) Arc<Shared>);

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    type SnapshotStream = super::snapshot::Pieces;

    async fn alarm(
        &self,
        request: Request<pb::AlarmRequest>,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        access::check_alarm(request.extensions(), request.get_ref())?;
        let alarms = alarms::handle(&self.0, request.get_ref());
        let alarms = self.0.with_write_timeout(alarms).await?;
        Ok(Response::new(pb::AlarmResponse {
            header: self.0.header_now(),
            alarms,
        }))
    }

    async fn status(
        &self,
        _request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let revision = self.0.store.revision();
        let size = self.0.store.size();
        let mut problems: Vec<String> = self.0.unready_reason().into_iter().collect();
        let (leader, term) = self.0.leader();
        for alarm in alarms::list(&self.0) {
            let id = alarm.member_id;
            let name = alarms::name(&alarm);
            problems.push(format!("memberID:{id}  alarm:{name}"));
        }
        if self.0.store.is_disk_full() {
            problems.push("the disk is too full for more data and a checkpoint".to_owned());
        }
        Ok(Response::new(pb::StatusResponse {
            header: self.0.header(revision),
            version: VERSION.to_owned(),
            db_size: number(size.on_disk.max(EMPTY_BYTES)),
            leader,
            // Without Raft, the revision stands in for the index.
            raft_index: revision.get(),
            raft_applied_index: revision.get(),
            raft_term: term,
            errors: problems,
            db_size_in_use: number(size.in_use),
            is_learner: false,
            storage_version: CLUSTER_SEMVER.to_owned(),
            db_size_quota: number(self.0.store.quota_bytes()),
            downgrade_info: Some(pb::DowngradeInfo::default()),
        }))
    }

    /// Writes a checkpoint and trims the log, while the store keeps serving. As in etcd, the
    /// response has no header.
    async fn defragment(
        &self,
        _request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        let done = self.0.store.defragment().await;
        done.map_err(|error| errors::status(&error))?;
        Ok(Response::new(pb::DefragmentResponse { header: None }))
    }

    /// Hashes the current keys and leases.
    async fn hash(
        &self,
        _request: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        super::hash::of_all(&self.0).await.map(Response::new)
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        super::hash::at(&self.0, request.into_inner().revision)
            .await
            .map(Response::new)
    }

    async fn snapshot(
        &self,
        _request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        super::snapshot::stream(&self.0).map(Response::new)
    }

    /// Leadership can be moved only to the member that has it.
    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        if request.get_ref().target_id != self.0.leader().0 {
            return Err(errors::bad_transferee());
        }
        Ok(Response::new(pb::MoveLeaderResponse { header: None }))
    }

    /// There is no older format, so every target is invalid. As in etcd, a cancel always succeeds.
    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        let request = request.into_inner();
        if request.action() != DowngradeAction::Cancel {
            return Err(if is_version(&request.version) {
                errors::downgrade_target()
            } else {
                errors::downgrade_format()
            });
        }
        Ok(Response::new(pb::DowngradeResponse {
            header: self.0.header_now(),
            version: CLUSTER_VERSION.to_owned(),
        }))
    }
}

/// Whether the text has the form `3.6` or `3.6.0`.
fn is_version(text: &str) -> bool {
    let parts: Vec<&str> = text.split('.').collect();
    let is_number = |part: &&str| part.parse::<u32>().is_ok();
    (2..=3).contains(&parts.len()) && parts.iter().all(is_number)
}
