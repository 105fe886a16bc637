//! A full store, as operators see it on each replica.

use sluice_e2e::process::eventually;
use sluice_e2e::robust::replicas::{Engine, LIMIT, Replica, leader, status, three};
use tonic::Code;

use super::operate::{STABLE, etcdctl, http_get};
use super::{put, try_put};

async fn wait_for_alarm(replicas: &[Replica], is_raised: bool) {
    for replica in replicas {
        eventually("a replica to follow the leader's alarm", LIMIT, || async {
            let errors = status(&replica.url).await?.errors.join("; ");
            let gauge = format!("\nsluice_store_full {}\n", u8::from(is_raised));
            let is_exported = http_get(&replica.url, "/metrics").await.contains(&gauge);
            let is_shown = errors.contains("NOSPACE") == is_raised;
            (is_shown && is_exported).then_some(()).ok_or(errors)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_shows_the_alarm_until_it_is_disarmed_or_there_is_room() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::etcd(dir.path(), 1, &[]).await;
    let flags = [STABLE, "--quota-backend-bytes=2000000"];
    let replicas = three(dir.path(), &engine, &flags).await;
    let follower = &replicas[(leader(&replicas, None).await + 1) % 3].url;
    let large = "x".repeat(1_100_000);
    put(follower, "key", &large).await;
    let revision = put(follower, "key", "small").await.to_string();
    for repair in [["alarm", "disarm"], ["compact", revision.as_str()]] {
        let refusal = try_put(follower, "key", &large).await.unwrap_err();
        assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal}");
        wait_for_alarm(&replicas, true).await;
        etcdctl(follower, &repair);
        wait_for_alarm(&replicas, false).await;
    }
    put(follower, "key", &large).await;
}
