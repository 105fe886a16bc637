//! A replica that loses the engine alone, and then together with the others.

use std::path::Path;

use sluice_e2e::process::eventually;
use sluice_e2e::robust::replicas::{Engine, LIMIT, Replica};
use sluice_e2e::tcp_proxy::TcpProxy;

use super::faults::isolated;
use super::operate::{STABLE, etcdctl};
use super::{get, put, try_get, try_put};

/// The message after which etcd's client sends a write to its next endpoint.
const NOT_SENT: &str = "there is no connection available";

async fn refuses_with(url: &str, message: &str) {
    eventually(message, LIMIT, || async {
        let refusal = try_put(url, "refused", "x").await.unwrap_err();
        (refusal.message() == message)
            .then_some(())
            .ok_or(refusal.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_are_sent_to_other_replicas_only_while_those_have_the_engine() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = Engine::etcd(dir.path(), 1, &[]).await;
    let route = TcpProxy::to_url(&engine.endpoints(0));
    let relayed = format!("--engine-endpoints={}", route.url());
    let mut healthy = Replica::new(dir.path(), &engine, 0, &[]);
    let mut cut = Replica::new(dir.path(), &engine, 1, &[&relayed]);
    cut.start().await;
    put(&cut.url, "key", "before").await;
    healthy.start().await;
    eventually("two members", LIMIT, || async {
        let list = etcdctl(&cut.url, &["member", "list"]);
        list.contains(&healthy.url).then_some(()).ok_or(list)
    })
    .await;

    drop(route);
    isolated(&cut).await;
    put(&healthy.url, "key", "after").await;
    refuses_with(&cut.url, NOT_SENT).await;
    let both = format!("{},{}", cut.url, healthy.url);
    for _ in 0..8 {
        etcdctl(&both, &["put", "counted", "x"]);
    }
    let counted = etcdctl(&both, &["get", "counted", "--write-out=json"]);
    assert!(counted.contains(r#""version":8,"#), "{counted}");
    assert_eq!(get(&healthy.url, "refused").await, "");
    assert!(try_get(&cut.url, "key", false).await.is_err());
    assert_eq!(try_get(&cut.url, "key", true).await.unwrap(), "before");

    a_follower_that_cannot_reach_its_leader_does_the_same(dir.path(), &engine).await;

    engine.crash();
    refuses_with(&cut.url, "etcdserver: server stopped").await;
}

async fn a_follower_that_cannot_reach_its_leader_does_the_same(dir: &Path, engine: &Engine) {
    let store = "--engine-store=unreachable";
    let wrong_url = format!("--replica-url={}", engine.endpoints(0));
    let mut leader = Replica::new(dir, engine, 2, &[store, STABLE, &wrong_url]);
    let mut follower = Replica::new(dir, engine, 3, &[store, "--replica-leader-lease=1s"]);
    leader.start().await;
    follower.spawn();
    refuses_with(&follower.url, NOT_SENT).await;
}
