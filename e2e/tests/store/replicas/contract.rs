//! The contract of `sluice_replica::journal`, and the stores on top of it, on every engine.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use sluice_e2e::process::eventually;
use sluice_e2e::robust::replicas::{Engine, LIMIT};
use sluice_replica::journal::{Journal, Row};
use tokio::sync::Notify;

use super::{engine_options, stores};

#[tokio::test(flavor = "multi_thread")]
async fn etcd_keeps_the_contract() {
    let dir = tempfile::tempdir().unwrap();
    Box::pin(contract(Engine::etcd(dir.path(), 3, &[]).await)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn postgres_keeps_the_contract() {
    Box::pin(contract(Engine::postgres().await)).await;
}

#[cfg(feature = "tikv")]
#[tokio::test(flavor = "multi_thread")]
async fn tikv_keeps_the_contract() {
    let dir = tempfile::tempdir().unwrap();
    Box::pin(contract(Engine::tikv(dir.path()).await)).await;
}

async fn contract(mut engine: Engine) {
    one_of_many_swaps_wins(&engine).await;
    a_read_is_one_snapshot(&engine).await;
    ranges_are_exact_and_stores_are_separate(&engine).await;
    each_swap_notifies_a_listener(&engine).await;
    Box::pin(stores::all(&engine)).await;
    writes_survive_a_crash(&mut engine).await;
}

fn journal(engine: &Engine, store: &str) -> Journal {
    Journal::new(&engine_options(engine, store), Duration::from_secs(30))
}

fn value(text: impl ToString) -> Bytes {
    text.to_string().into()
}

fn row(key: &str, text: impl ToString) -> Row {
    (key.to_owned(), value(text))
}

async fn rows(journal: &mut Journal, start: &str, end: &str) -> Vec<Row> {
    let keys = start.to_owned()..end.to_owned();
    journal.read(Some(keys)).await.unwrap().rows
}

async fn one_of_many_swaps_wins(engine: &Engine) {
    let mut journals: Vec<Journal> = (0..6).map(|_| journal(engine, "race")).collect();
    let mut expected = None;
    for round in 0..10 {
        let swaps = journals.iter_mut().enumerate().map(|(n, journal)| {
            let row = row(&format!("row/{round}/{n}"), n);
            journal.swap(expected.clone(), value(format!("{round} {n}")), Some(row))
        });
        let results = join_all(swaps).await.into_iter().enumerate();
        let winners: Vec<usize> = results
            .filter(|it| it.1.clone().unwrap())
            .map(|it| it.0)
            .collect();
        let [winner] = winners[..] else {
            panic!("round {round} has the winners {winners:?}");
        };
        let keys = format!("row/{round}/")..format!("row/{round}0");
        let page = journals[0].read(Some(keys)).await.unwrap();
        assert_eq!(page.head, Some(value(format!("{round} {winner}"))));
        assert_eq!(page.rows, [row(&format!("row/{round}/{winner}"), winner)]);
        expected = page.head;
    }
    let mut other = journal(engine, "absent");
    assert!(!other.swap(expected, value("x"), None).await.unwrap());
}

async fn a_read_is_one_snapshot(engine: &Engine) {
    let mut writer = journal(engine, "snapshot");
    let mut reader = journal(engine, "snapshot");
    let write = async {
        for n in 0..100_u32 {
            let expected = n.checked_sub(1).map(value);
            let row = Some(row("row", n));
            assert!(writer.swap(expected, value(n), row).await.unwrap());
        }
    };
    let read = async {
        loop {
            let mut page = reader
                .read(Some("r".to_owned().."s".to_owned()))
                .await
                .unwrap();
            assert_eq!(page.head, page.rows.pop().map(|row| row.1));
            if page.head == Some(value(99)) {
                break;
            }
        }
    };
    tokio::join!(write, read);
}

async fn ranges_are_exact_and_stores_are_separate(engine: &Engine) {
    let mut one = journal(engine, "a");
    let mut other = journal(engine, "a.b");
    let large = ("k/a".to_owned(), Bytes::from(vec![0; 1 << 20]));
    let sorted = [
        row("k/'; --", 1),
        row("k/B", 2),
        large,
        row("k/a ", 3),
        row("k0", 4),
    ];
    other.put(row("k/B", "other")).await.unwrap();
    one.put(row("k/B", "overwritten")).await.unwrap();
    for row in sorted.iter().rev() {
        one.put(row.clone()).await.unwrap();
    }
    assert!(rows(&mut one, "k/", "k0").await == sorted[..4]);
    one.delete("k/B".to_owned().."k/a ".to_owned())
        .await
        .unwrap();
    one.reclaim().await.unwrap();
    assert_eq!(
        rows(&mut one, "k", "l").await,
        [&sorted[..1], &sorted[3..]].concat()
    );
    assert_eq!(rows(&mut other, "k", "l").await, [row("k/B", "other")]);
}

async fn each_swap_notifies_a_listener(engine: &Engine) {
    let mut writer = journal(engine, "listen");
    let mut listener = journal(engine, "listen");
    let changed = Notify::new();
    let write = async {
        changed.notified().await;
        for n in 0..3_u32 {
            assert!(
                writer
                    .swap(n.checked_sub(1).map(value), value(n), None)
                    .await
                    .unwrap()
            );
            changed.notified().await;
        }
    };
    tokio::select! {
        ended = listener.listen(&changed) => panic!("the listener ended: {ended:?}"),
        written = tokio::time::timeout(LIMIT, write) => written.unwrap(),
    }
}

async fn writes_survive_a_crash(engine: &mut Engine) {
    let mut client = journal(engine, "crash");
    assert!(
        client
            .swap(None, value(1), Some(row("row", 2)))
            .await
            .unwrap()
    );
    engine.crash();
    assert!(client.read(None).await.is_err());
    engine.start().await;
    let client = tokio::sync::Mutex::new(client);
    let page = eventually("the client to reconnect", LIMIT, || async {
        let keys = Some("r".to_owned().."s".to_owned());
        client
            .lock()
            .await
            .read(keys)
            .await
            .map_err(|it| it.to_string())
    })
    .await;
    assert_eq!(
        (page.head, page.rows),
        (Some(value(1)), vec![row("row", 2)])
    );
}
