//! Keys that make a store large, so that a new process takes a while to load it.

use sluice_metastore::etcd::client::etcdserverpb as pb;
use tokio::task::JoinSet;
use tonic::transport::Endpoint;

/// Keys per transaction.
const KEYS_PER_TXN: usize = 100;

/// Concurrent transactions.
const WRITERS: usize = 8;

const VALUE_BYTES: usize = 512;

/// Writes `keys` keys under a prefix that the API server does not use.
pub(crate) async fn fill(url: String, keys: usize) {
    let channel = Endpoint::from_shared(url).unwrap().connect().await.unwrap();
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let mut client = pb::kv_client::KvClient::new(channel.clone());
        writers.spawn(async move {
            for first in (0..keys)
                .step_by(KEYS_PER_TXN)
                .skip(writer)
                .step_by(WRITERS)
            {
                let puts = (first..first + KEYS_PER_TXN).map(put).collect();
                let request = pb::TxnRequest {
                    success: puts,
                    ..pb::TxnRequest::default()
                };
                client.txn(request).await.unwrap();
            }
        });
    }
    writers.join_all().await;
}

fn put(number: usize) -> pb::RequestOp {
    let put = pb::PutRequest {
        key: format!("/large/{number:08}").into(),
        value: vec![b'x'; VALUE_BYTES].into(),
        ..pb::PutRequest::default()
    };
    pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(put)),
    }
}

/// How many of those keys the store has.
pub(crate) async fn count(url: String) -> usize {
    let endpoint = Endpoint::from_shared(url).unwrap();
    let mut client = pb::kv_client::KvClient::new(endpoint.connect().await.unwrap());
    let all = pb::RangeRequest {
        key: "/large/".into(),
        range_end: "/large0".into(),
        count_only: true,
        ..pb::RangeRequest::default()
    };
    let count = client.range(all).await.unwrap().into_inner().count;
    usize::try_from(count).unwrap()
}
