//! The etcd calls through which replicas share breakers, on the key `KEY/breakers`.

use std::sync::Arc;

use bytes::Bytes;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use sluice_metastore::etcd::client::etcdserverpb as pb;
use sluice_metastore_client::Address;
use sluice_policy::breakers::SharedStore;
use tonic::transport::Channel;

use super::Replicas;
use super::session::SessionError;

/// The key at one endpoint of the store.
pub(crate) struct BreakerStore {
    replicas: Arc<Replicas>,
    address: Address,
    key: Bytes,
}

impl Replicas {
    /// One for each endpoint.
    pub(crate) fn breaker_stores(self: &Arc<Self>) -> Vec<BreakerStore> {
        let store = |address: &Address| BreakerStore {
            replicas: Arc::clone(self),
            address: address.clone(),
            key: Bytes::from([&self.key[..], b"/breakers"].concat()),
        };
        self.addresses.iter().map(store).collect()
    }
}

impl SharedStore for BreakerStore {
    type Connection = pb::kv_client::KvClient<Channel>;
    type Error = SessionError;

    fn url(&self) -> &str {
        &self.address.url
    }

    async fn connect(&self) -> Result<Self::Connection, SessionError> {
        let channel = self.replicas.connect(&self.address).await?;
        Ok(Self::Connection::new(channel))
    }

    async fn read(
        &self,
        connection: &mut Self::Connection,
    ) -> Result<Option<(Bytes, i64)>, SessionError> {
        let range = pb::RangeRequest {
            key: self.key.clone(),
            ..Default::default()
        };
        let found = connection.range(range).await?.into_inner().kvs.pop();
        Ok(found.map(|it| (it.value, it.mod_revision)))
    }

    async fn write_if_unchanged(
        &self,
        connection: &mut Self::Connection,
        revision: i64,
        value: Bytes,
    ) -> Result<bool, SessionError> {
        let request = put_if_unchanged(&self.key, revision, value);
        Ok(connection.txn(request).await?.into_inner().succeeded)
    }
}

fn put_if_unchanged(key: &Bytes, revision: i64, value: Bytes) -> pb::TxnRequest {
    let unchanged = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Default::default()
    };
    let put = pb::PutRequest {
        key: key.clone(),
        value,
        ..Default::default()
    };
    let request = Some(pb::request_op::Request::RequestPut(put));
    pb::TxnRequest {
        compare: vec![unchanged],
        success: vec![pb::RequestOp { request }],
        failure: Vec::new(),
    }
}
