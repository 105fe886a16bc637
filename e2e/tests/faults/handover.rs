//! A binary that takes over from another together with a large store: it reads all of it before it
//! serves, and what comes meanwhile waits and does not fail.

use std::time::Instant;

use sluice_e2e::load::{Ask, Load};
use sluice_e2e::site::Site;
use sluice_metastore::etcd::client::etcdserverpb as pb;
use tokio::task::JoinSet;
use tonic::transport::Endpoint;

use crate::rig::{LIMIT, benchmark, full};

const CONFIGMAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Keys of one transaction.
const AT_ONCE: usize = 100;

/// Transactions on their way.
const WRITERS: usize = 8;

const VALUE_BYTES: usize = 512;

/// Puts `keys` keys where no API looks.
async fn fill(url: String, keys: usize) {
    let channel = Endpoint::from_shared(url).unwrap().connect().await.unwrap();
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let mut client = pb::kv_client::KvClient::new(channel.clone());
        writers.spawn(async move {
            for first in (0..keys).step_by(AT_ONCE).skip(writer).step_by(WRITERS) {
                let puts = (first..first + AT_ONCE).map(put).collect();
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
async fn fault_25_handover_of_a_large_store() {
    let keys = full(10_000, 1_000_000);
    let site = Site::make();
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

    let reads = Load::start(&site.user(), CONFIGMAPS);
    let writes = Load::asking(&site.user(), 2, Ask::made_configmap);
    writes.more(20).await;
    let began = Instant::now();
    gateway.hand_over(LIMIT).await;
    let took = began.elapsed();
    writes.more(20).await;
    reads.more(20).await;
    let (read, written) = (reads.longest(), writes.longest());
    println!(
        "{keys} keys handed over within {took:?}; a read took {read:?} at most, a write {written:?}"
    );
    benchmark("the longest wait", read.max(written), 2_000);
    writes.end("writes while a large store changes hands").await;
    reads.end("reads while a large store changes hands").await;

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
