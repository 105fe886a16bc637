//! etcd as the engine. A store's keys are under `/sluice/NAME/`.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use sluice_metastore::etcd::client::etcdserverpb as pb;
use sluice_metastore_client::{causes, one_watch};
use tokio::sync::Notify;
use tonic::metadata::{AsciiMetadataValue, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::{HEAD, JournalResult, Page, Row, Session};
use crate::{EngineOptions, ReplicaError};

/// etcd's default quota. Versions before 3.6 do not report theirs.
const QUOTA_DEFAULT: u64 = 2 << 30;
/// How long the first connection looks for etcd's own leader.
const LEADER_SEARCH: Duration = Duration::from_millis(300);
/// etcd uses the same code for too many requests, and its clients tell them apart by this text.
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

pub(super) struct Etcd {
    channel: Channel,
    prefix: String,
    token: Option<AsciiMetadataValue>,
}

pub(super) fn validate(options: &EngineOptions) -> JournalResult<()> {
    let invalid = |text: &str| Err(ReplicaError::Invalid(text.to_owned()));
    let addresses = options.access().addresses()?;
    if options.tls.cacert.is_none() && addresses.iter().any(|it| it.url.starts_with("https")) {
        return invalid("an https:// engine endpoint needs the engine's CA file");
    }
    if options.user.is_some() != options.password_file.is_some() {
        return invalid("an etcd user and its password file must be given together");
    }
    options.tls.client(&addresses)?;
    Ok(())
}

/// The index of etcd's own leader, which saves a hop on every request.
pub(super) async fn find_leader(options: &EngineOptions) -> Option<usize> {
    let count = options.access().addresses().ok()?.len();
    if count == 1 {
        return None;
    }
    let mut probes = FuturesUnordered::new();
    for index in 0..count {
        probes.push(async move {
            let status = connect(options, index).await.ok()?.status().await.ok()?;
            (status.header?.member_id == status.leader).then_some(index)
        });
    }
    let search = async {
        while let Some(found) = probes.next().await {
            if found.is_some() {
                return found;
            }
        }
        None
    };
    tokio::time::timeout(LEADER_SEARCH, search).await.ok()?
}

pub(super) async fn connect(options: &EngineOptions, index: usize) -> JournalResult<Etcd> {
    let all = options.access().addresses()?;
    let address = all.get(index).expect("the index of an endpoint");
    let channel = sluice_metastore_client::connect(address, options.tls.client(&all)?).await;
    let mut etcd = Etcd {
        channel: channel.map_err(|error| ReplicaError::Unavailable(error.to_string()))?,
        prefix: format!("/sluice/{}/", options.store),
        token: None,
    };
    if let (Some(name), Some(password)) = (options.user.clone(), options.password()?) {
        let mut auth = pb::auth_client::AuthClient::new(etcd.channel.clone());
        let response = auth
            .authenticate(pb::AuthenticateRequest { name, password })
            .await;
        let token = response.map_err(|it| error(&it))?.into_inner().token;
        etcd.token = token.parse().ok();
    }
    Ok(etcd)
}

fn error(status: &Status) -> ReplicaError {
    let detail = std::error::Error::source(status).map(causes);
    let text = detail.unwrap_or_else(|| status.message().to_owned());
    match status.code() {
        Code::ResourceExhausted if status.message() == NO_SPACE => ReplicaError::Full(
            "etcd has raised its NOSPACE alarm: compact and defragment that etcd or raise its quota, then run `etcdctl alarm disarm` against it".to_owned(),
        ),
        Code::InvalidArgument | Code::PermissionDenied | Code::FailedPrecondition => {
            ReplicaError::Invalid(format!("the engine rejected a request: {text}"))
        }
        _ => ReplicaError::Unavailable(text),
    }
}

impl Etcd {
    fn key(&self, key: &str) -> Bytes {
        format!("{}{key}", self.prefix).into()
    }

    fn authorized<T>(&self, mut request: Request<T>) -> Request<T> {
        let metadata = request.metadata_mut();
        // A member that is cut off from its cluster then fails at once.
        metadata.insert("hasleader", MetadataValue::from_static("true"));
        if let Some(token) = &self.token {
            metadata.insert("token", token.clone());
        }
        request
    }

    fn kv(&self) -> pb::kv_client::KvClient<Channel> {
        pb::kv_client::KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    async fn txn(
        &self,
        compare: Option<pb::Compare>,
        ops: Vec<Op>,
    ) -> JournalResult<pb::TxnResponse> {
        let op = |op| pb::RequestOp { request: Some(op) };
        let request = self.authorized(Request::new(pb::TxnRequest {
            compare: compare.into_iter().collect(),
            success: ops.into_iter().map(op).collect(),
            failure: Vec::new(),
        }));
        let response = self.kv().txn(request).await;
        Ok(response.map_err(|it| error(&it))?.into_inner())
    }

    fn put_op(&self, key: &str, value: Bytes) -> Op {
        Op::RequestPut(pb::PutRequest {
            key: self.key(key),
            value,
            ..Default::default()
        })
    }

    fn range_op(&self, key: &str, end: Option<&str>) -> Op {
        Op::RequestRange(pb::RangeRequest {
            key: self.key(key),
            range_end: end.map(|end| self.key(end)).unwrap_or_default(),
            ..Default::default()
        })
    }

    async fn status(&self) -> JournalResult<pb::StatusResponse> {
        let mut client = pb::maintenance_client::MaintenanceClient::new(self.channel.clone());
        let request = self.authorized(Request::new(pb::StatusRequest {}));
        let response = client.status(request).await;
        Ok(response.map_err(|it| error(&it))?.into_inner())
    }
}

#[tonic::async_trait]
impl Session for Etcd {
    async fn read(&self, keys: Option<Range<String>>) -> JournalResult<Page> {
        let mut ops = vec![self.range_op(HEAD, None)];
        ops.extend(keys.map(|keys| self.range_op(&keys.start, Some(&keys.end))));
        let mut page = Page::default();
        for response in self.txn(None, ops).await?.responses {
            let Some(OpResponse::ResponseRange(range)) = response.response else {
                continue;
            };
            for kv in range.kvs {
                let key = kv.key.get(self.prefix.len()..).unwrap_or_default();
                match String::from_utf8_lossy(key) {
                    key if key == HEAD => page.head = Some(kv.value),
                    key => page.rows.push((key.into_owned(), kv.value)),
                }
            }
        }
        Ok(page)
    }

    async fn swap(
        &self,
        expected: Option<Bytes>,
        head: Bytes,
        row: Option<Row>,
    ) -> JournalResult<bool> {
        let (target, value) = match expected {
            Some(value) => (CompareTarget::Value, TargetUnion::Value(value)),
            None => (CompareTarget::Version, TargetUnion::Version(0)),
        };
        let compare = pb::Compare {
            result: CompareResult::Equal.into(),
            target: target.into(),
            key: self.key(HEAD),
            target_union: Some(value),
            ..Default::default()
        };
        let mut ops = vec![self.put_op(HEAD, head)];
        ops.extend(row.map(|(key, value)| self.put_op(&key, value)));
        Ok(self.txn(Some(compare), ops).await?.succeeded)
    }

    async fn put(&self, rows: &[Row]) -> JournalResult<()> {
        let put = |(key, value): &Row| self.put_op(key, value.clone());
        let ops = rows.iter().map(put).collect();
        self.txn(None, ops).await.map(drop)
    }

    async fn delete(&self, keys: Range<String>) -> JournalResult<Option<String>> {
        let delete = Op::RequestDeleteRange(pb::DeleteRangeRequest {
            key: self.key(&keys.start),
            range_end: self.key(&keys.end),
            prev_kv: false,
        });
        self.txn(None, vec![delete]).await.map(|_| None)
    }

    /// Compacts the whole etcd: it has no compaction of a prefix.
    async fn reclaim(&self) -> JournalResult<()> {
        let now = self.txn(None, vec![self.range_op(HEAD, None)]).await?;
        let request = self.authorized(Request::new(pb::CompactionRequest {
            revision: now.header.map_or(0, |header| header.revision),
            physical: true,
        }));
        match self.kv().compact(request).await {
            Err(status) if status.code() == Code::PermissionDenied => {
                tracing::warn!(
                    "cannot compact etcd: give the user the root role, or let etcd compact itself"
                );
                Ok(())
            }
            // Out of range: another store's leader has just compacted.
            Err(status) if status.code() != Code::OutOfRange => Err(error(&status)),
            _ => Ok(()),
        }
    }

    async fn inspect(&self) -> JournalResult<Option<u64>> {
        match self.status().await {
            Ok(status) if status.db_size_quota != 0 => Ok(u64::try_from(status.db_size_quota).ok()),
            // With authentication, some versions show the status only to root.
            Ok(_) | Err(ReplicaError::Invalid(_)) => Ok(Some(QUOTA_DEFAULT)),
            Err(error) => Err(error),
        }
    }

    async fn listen(&self, changed: &Notify) -> JournalResult<()> {
        let request = self.authorized(one_watch(pb::WatchCreateRequest {
            key: self.key(HEAD),
            ..Default::default()
        }));
        let mut client = pb::watch_client::WatchClient::new(self.channel.clone());
        let response = client.watch(request).await;
        let mut events = response.map_err(|it| error(&it))?.into_inner();
        while let Some(response) = events.message().await.map_err(|it| error(&it))? {
            if response.canceled {
                break;
            }
            changed.notify_one();
        }
        Ok(())
    }
}
