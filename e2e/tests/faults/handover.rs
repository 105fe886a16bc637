//! An in-place upgrade with a large store. The new process loads the whole store before it serves;
//! requests that arrive in the meantime wait, and do not fail.

use std::time::Instant;

use sluice_e2e::load::{Load, LoadRequest};
use sluice_e2e::site::Site;
use sluice_metastore::etcd::client::etcdserverpb as pb;
use tokio::task::JoinSet;
use tonic::transport::Endpoint;

use crate::rig::{TIMEOUT, benchmark, smoke_or_full};

const CONFIGMAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Keys per transaction.
const KEYS_PER_TXN: usize = 100;

/// Concurrent transactions.
const WRITERS: usize = 8;

const VALUE_BYTES: usize = 512;

/// Writes `keys` keys under a prefix that the API server does not use.
async fn fill(url: String, keys: usize) {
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

#[tokio::test(flavor = "multi_thread")]
async fn handover_of_a_large_store_fails_no_request() {
    let keys = smoke_or_full(10_000, 1_000_000);
    let site = Site::create();
    let text = site.all_in_one();
    site.write(
        "sluice.yaml",
        &format!("{text}upgradeSocket: upgrade.sock\n"),
    );
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    let etcd = format!("http://127.0.0.1:{}", site.ports[2]);
    fill(etcd.clone(), keys).await;

    let reads = Load::start(&site.superuser_client(), CONFIGMAPS);
    let writes = Load::with_requests(&site.superuser_client(), 2, LoadRequest::create_configmap);
    writes.more(20).await;
    let started = Instant::now();
    gateway.hand_over(TIMEOUT).await;
    let took = started.elapsed();
    writes.more(20).await;
    reads.more(20).await;
    let (read, written) = (reads.longest(), writes.longest());
    println!(
        "{keys} keys handed over in {took:?}; slowest read {read:?}, slowest write {written:?}"
    );
    benchmark("the longest wait", read.max(written), 2_000);
    writes.end("writes during the handover").await;
    reads.end("reads during the handover").await;

    let endpoint = Endpoint::from_shared(etcd).unwrap();
    let mut client = pb::kv_client::KvClient::new(endpoint.connect().await.unwrap());
    let all = pb::RangeRequest {
        key: "/large/".into(),
        range_end: "/large0".into(),
        count_only: true,
        ..pb::RangeRequest::default()
    };
    let count = client.range(all).await.unwrap().into_inner().count;
    assert_eq!(usize::try_from(count).unwrap(), keys);
}
