//! Shares manual breakers through the key `KEY/breakers`, which holds the records of all of them.
//!
//! Each replica reads the key, merges it with its own records, and writes the result back if that
//! differs and nobody else has written meanwhile. Polling needs no history, so it also recovers from
//! a store that was compacted, restored or emptied.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use sluice_metastore::etcd::client::etcdserverpb as pb;
use sluice_migrate::etcd::Address;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::session::said;
use super::{RETRY_AFTER, Replicas};
use crate::breakers::{DecodeError, Manual, Records, Sharing};

/// A change reaches the other replicas within this time and two round trips.
const POLL: Duration = Duration::from_millis(400);

/// For a connection, and for one read and write; then the next endpoint is tried.
const CALL_MAX: Duration = Duration::from_secs(3);

type Store = pb::kv_client::KvClient<Channel>;

impl Replicas {
    /// Runs until it is dropped. Returns at once if breakers are not shared.
    pub(crate) async fn share_breakers(self: Arc<Self>, manual: Arc<Manual>) {
        let Some(sharing) = &manual.sharing else {
            return;
        };
        for (attempt, address) in self.addresses.iter().cycle().enumerate() {
            let Err(reason) = self.follow(address, &manual, sharing).await;
            if sharing.stored.send_replace(None).is_some() || attempt == 0 {
                let endpoint = &address.url;
                tracing::warn!(
                    endpoint,
                    reason,
                    "cannot share breakers; this replica keeps its own until the store is back"
                );
            }
            sleep(RETRY_AFTER).await;
        }
    }

    async fn follow(
        &self,
        address: &Address,
        manual: &Manual,
        sharing: &Sharing,
    ) -> Result<Infallible, String> {
        let late = |_| format!("no response within {CALL_MAX:?}");
        let connected = timeout(CALL_MAX, self.connect(address)).await;
        let mut store = Store::new(connected.map_err(late)??);
        let key = Bytes::from([&self.key[..], b"/breakers"].concat());
        loop {
            let synced = timeout(CALL_MAX, sync(&mut store, &key, manual)).await;
            let changes = synced.map_err(late)??;
            if sharing.stored.send_replace(Some(changes)).is_none() {
                tracing::info!("breakers are shared with the other replicas");
            }
            let _ = timeout(POLL, sharing.changed.notified()).await;
        }
    }
}

/// Returns the count of this replica's changes that the store now has.
async fn sync(store: &mut Store, key: &Bytes, manual: &Manual) -> Result<u64, String> {
    loop {
        let range = pb::RangeRequest {
            key: key.clone(),
            ..Default::default()
        };
        let found = store.range(range).await.map_err(said)?.into_inner().kvs;
        let (stored, revision) = match found.first() {
            None => (Records::default(), 0),
            Some(it) => match Records::decode(&it.value) {
                Err(newer @ DecodeError::Newer(_)) => return Err(newer.to_string()),
                decoded => (decoded.unwrap_or_default(), it.mod_revision),
            },
        };
        let (merged, changes) = manual.merge(&stored);
        if merged == stored {
            return Ok(changes);
        }
        let written = store.txn(put_if_unchanged(key, revision, &merged)).await;
        if written.map_err(said)?.into_inner().succeeded {
            return Ok(changes);
        }
    }
}

fn put_if_unchanged(key: &Bytes, revision: i64, records: &Records) -> pb::TxnRequest {
    let unchanged = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Default::default()
    };
    let put = pb::PutRequest {
        key: key.clone(),
        value: records.encode().into(),
        ..Default::default()
    };
    let request = Some(pb::request_op::Request::RequestPut(put));
    pb::TxnRequest {
        compare: vec![unchanged],
        success: vec![pb::RequestOp { request }],
        failure: Vec::new(),
    }
}
