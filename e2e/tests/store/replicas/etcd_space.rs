//! How a store gives space back to its etcd.

use std::time::Duration;

use sluice_e2e::process::eventually;
use sluice_e2e::robust::replicas::{Engine, LIMIT, channel, status};
use sluice_metastore::StoreOptions;
use sluice_metastore::etcd::client::etcdserverpb as pb;
use tokio_stream::StreamExt as _;

use super::stores::{journal, open, options, put};

#[tokio::test(flavor = "multi_thread")]
async fn trims_take_small_steps_and_heartbeats_are_compacted() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::etcd(dir.path(), 1, &["--unsafe-no-fsync"]).await;
    a_trim_continues_an_interrupted_one_in_steps(&engine).await;
    an_idle_store_compacts_its_heartbeats(&engine).await;
}

async fn a_trim_continues_an_interrupted_one_in_steps(engine: &Engine) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(engine, "trim", dir.path()).await.unwrap();
    for _ in 0..400 {
        put(&store, "key", "value").await.unwrap();
    }
    let trimmed = "log/".to_owned()..format!("log/{:020}", 38);
    journal(engine, "trim").delete(trimmed).await.unwrap();
    let create = pb::WatchCreateRequest {
        key: "/sluice/trim/log/".into(),
        range_end: "/sluice/trim/log0".into(),
        ..Default::default()
    };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let requests =
        tokio_stream::once(pb::WatchRequest { request_union }).chain(tokio_stream::pending());
    let mut client = pb::watch_client::WatchClient::new(channel(&engine.endpoints(0)));
    let mut responses = client.watch(requests).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    store.defragment().await.unwrap();
    let mut revisions = Vec::new();
    while revisions.len() < 400 - 37 {
        let response = tokio::time::timeout(LIMIT, responses.message()).await;
        let events = response.unwrap().unwrap().unwrap().events.into_iter();
        revisions.extend(events.map(|event| event.kv.unwrap().mod_revision));
    }
    let largest_step = revisions.chunk_by(i64::eq).map(<[i64]>::len).max();
    assert!(largest_step <= Some(256), "{largest_step:?}");
    store.close().await;
}

async fn an_idle_store_compacts_its_heartbeats(engine: &Engine) {
    let dir = tempfile::tempdir().unwrap();
    let etcd = engine.endpoints(0);
    let mut options = options(engine, "idle", dir.path());
    options.lease = Duration::from_secs(1);
    let small = StoreOptions {
        quota_bytes: 64 << 10,
        ..StoreOptions::default()
    };
    let store = sluice_replica::open(options, small).await.unwrap();
    let old_head = pb::RangeRequest {
        key: "/sluice/idle/head".into(),
        revision: status(&etcd).await.unwrap().header.unwrap().revision,
        ..Default::default()
    };
    eventually("etcd to be compacted", LIMIT, || async {
        let mut client = pb::kv_client::KvClient::new(channel(&etcd));
        match client.range(old_head.clone()).await {
            Err(status) if status.code() == tonic::Code::OutOfRange => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    store.close().await;
}
