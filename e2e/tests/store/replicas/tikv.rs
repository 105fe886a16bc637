//! What only TiKV's transactions can do to a replica, on the stand-in.

use std::time::Duration;

use bytes::Bytes;
use sluice_e2e::process::eventually;
use sluice_e2e::robust::replicas::{Engine, LIMIT, Replica};
use sluice_e2e::tikv::StandIn;
use sluice_replica::journal::{Journal, Page};

use super::{engine_options, get, put, try_put};

fn stand_in(engine: &Engine) -> &StandIn {
    match engine {
        Engine::Tikv(stand_in) => stand_in,
        _ => unreachable!(),
    }
}

/// Waits for locks to expire.
async fn read(engine: &Engine, store: &str) -> Page {
    eventually("a read", LIMIT, || async {
        let mut journal = Journal::new(&engine_options(engine, store), LIMIT);
        let page = journal.read(Some("log/".to_owned().."log0".to_owned()));
        page.await.map_err(|it| it.to_string())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_commit_across_regions_writes_all_or_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::tikv(dir.path()).await;
    let tikv = stand_in(&engine);
    for (mode, is_written) in [("after", true), ("before", false)] {
        tikv.admin(&format!("/split?key=/sluice/{mode}/log")).await;
        // More often than the client retries.
        tikv.admin(&format!("/fault?method=KvCommit&mode={mode}&n=99"))
            .await;
        let head = Bytes::from("head");
        let row = ("log/1".to_owned(), Bytes::from("row"));
        let mut journal = Journal::new(&engine_options(&engine, mode), LIMIT);
        let swap = journal.swap(None, head.clone(), Some(row.clone())).await;
        assert!(swap.is_err(), "{swap:?}");
        tikv.admin("/clear").await;
        let page = read(&engine, mode).await;
        assert_eq!(page.head, is_written.then_some(head));
        assert_eq!(page.rows, Vec::from_iter(is_written.then_some(row)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_and_deletions_continue_past_a_page_and_a_region() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::tikv(dir.path()).await;
    let mut journal = Journal::new(&engine_options(&engine, "pages"), LIMIT);
    let client = tikv_client::TransactionClient::new(vec![engine.endpoints(0)]);
    let mut transaction = client.await.unwrap().begin_optimistic().await.unwrap();
    let keys: Vec<String> = (0..1200).map(|n| format!("log/{n:04}")).collect();
    for key in &keys {
        let key = format!("/sluice/pages/{key}");
        transaction.put(key, "value").await.unwrap();
    }
    transaction.commit().await.unwrap();
    stand_in(&engine)
        .admin("/split?key=/sluice/pages/log/0300")
        .await;
    let stored = async || {
        let rows = read(&engine, "pages").await.rows;
        rows.into_iter().map(|row| row.0).collect::<Vec<_>>()
    };
    assert_eq!(stored().await, keys);
    let range = keys[1].clone()..keys[1199].clone();
    journal.delete(range).await.unwrap();
    assert_eq!(stored().await, ["log/0000", "log/1199"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_takes_one_revision_whatever_happens_to_its_transaction() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::tikv(dir.path()).await;
    let tikv = stand_in(&engine);
    let flags = ["--replica-leader-lease=20s"];
    let mut replicas = [0, 1].map(|n| Replica::new(dir.path(), &engine, n, &flags));
    for replica in &mut replicas {
        replica.start().await;
    }
    let [leader, follower] = &replicas;
    let mut revision = put(&leader.url, "key", "first").await;
    let region = tikv.admin("/split?key=/sluice/default/log").await;
    for fault in [
        "/state",
        &format!("/leader?region={region}&store=2"),
        "/fault?method=KvPrewrite&mode=before&n=2",
        "/fault?method=KvPrewrite&mode=after&n=2",
        "/fault?method=KvCommit&mode=delay&ms=300",
        "/fault?method=KvCommit&mode=after&n=11",
        "/fault?method=KvCommit&mode=before&n=11",
    ] {
        tikv.admin(fault).await;
        revision += 1;
        let written = try_put(&leader.url, "key", fault).await;
        assert_eq!(
            written.map_err(|it| it.to_string()),
            Ok(revision),
            "{fault}"
        );
        assert_eq!(get(&follower.url, "key").await, fault);
        // The secondary key is committed in the background.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
