//! Followers whose leader's URL leads somewhere else.

use futures_util::future::join_all;
use sluice_e2e::robust::replicas::{Engine, Replica};
use sluice_e2e::robust::server::ChildServer;

use super::operate::{STABLE, http_get, unready};
use super::{get, try_put};

#[tokio::test(flavor = "multi_thread")]
async fn writes_fail_and_readiness_explains_a_wrong_leader_url() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::etcd(dir.path(), 1, &[]).await;
    let mut other = Replica::new(dir.path(), &engine, 0, &[STABLE]);
    other.start().await;
    let mut embedded = ChildServer::sluice(dir.path());
    embedded.start().await;
    let etcd = engine.endpoints(0);
    let nobody = format!("http://127.0.0.1:{}", sluice_e2e::ports::free());
    let cases = [
        (Some(&other.url), "another store answers"),
        (Some(&embedded.url), "another store answers"),
        (Some(&etcd), "another store answers"),
        (Some(&nobody), "Connection refused"),
        // The follower itself, under another name.
        (None, "is not the leader"),
    ];
    let dir = dir.path();
    let engine = &engine;
    join_all(
        cases
            .into_iter()
            .zip(1..)
            .map(|((url, reason), n)| async move {
                let store = format!("--engine-store=store-{n}");
                let [mut leader, mut follower] =
                    [2 * n, 2 * n + 1].map(|n| Replica::new(dir, engine, n, &[STABLE, &store]));
                let url = url
                    .cloned()
                    .unwrap_or(follower.url.replace("127.0.0.1", "localhost"));
                leader.flags.push(format!("--replica-url={url}"));
                leader.start().await;
                follower.spawn();
                unready(&follower.url, reason).await;
                assert!(
                    try_put(&follower.url, "key", "stray").await.is_err(),
                    "{url}"
                );
                let metrics = http_get(&follower.url, "/metrics").await;
                for sample in [
                    "forwarding_up 0",
                    "forward_failures_total 1",
                    "forwarded_total 0",
                ] {
                    assert!(
                        metrics.contains(&format!("\nsluice_store_{sample}\n")),
                        "{url}: {sample}"
                    );
                }
            }),
    )
    .await;
    for url in [&other.url, &embedded.url, &etcd] {
        assert_eq!(get(url, "key").await, "", "{url}");
    }
}
