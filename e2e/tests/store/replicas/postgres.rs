//! What operators of a PostgreSQL server meet: a missing standby, slow commits, long transactions,
//! statement limits and outages.

use std::time::Duration;

use bytes::Bytes;
use sluice_e2e::metrics::Metrics;
use sluice_e2e::postgres::Postgres;
use sluice_e2e::process::eventually;
use sluice_e2e::robust::replicas::{Engine, LIMIT, Replica};
use sluice_replica::journal::Journal;
use sluice_replica::{EngineKind, EngineOptions};

use super::operate::{http_get, unready};
use super::{get, put, try_put};

fn journal(postgres: &Postgres, store: &str, timeout: Duration) -> Journal {
    let mut options = EngineOptions::new(EngineKind::Postgres, postgres.url("127.0.0.1"));
    store.clone_into(&mut options.store);
    Journal::new(&options, timeout)
}

async fn engine_errors(url: &str) -> u64 {
    Metrics::from(http_get(url, "/metrics").await).value("sluice_store_engine_errors_total ", &[])
}

fn head(version: u32) -> Bytes {
    format!("{version:400}").into()
}

/// Waits until `count` sessions, apart from this query's own, match `condition`.
async fn sessions(postgres: &Postgres, condition: &str, count: u32) {
    let query = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid() AND {condition}"
    );
    eventually(condition, LIMIT, || async {
        let found = postgres.sql(&query);
        (found == count.to_string()).then_some(()).ok_or(found)
    })
    .await;
}

/// The scenarios share one server, so their order matters. Each documents what it needs from the
/// earlier ones.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn postgres_statements_stay_bounded() {
    let mut postgres = Postgres::create();
    postgres
        .settings
        .push("max_prepared_transactions=1".to_owned());
    postgres.start().await;
    a_long_transaction_does_not_slow_down_the_head(&postgres).await;
    a_trim_deletes_in_small_statements(&postgres).await;
    a_reload_makes_commits_stricter_but_never_weaker(&postgres).await;
    a_commit_without_its_standby_blocks_little_and_is_never_acknowledged(&postgres).await;
}

/// Runs first, because it counts the pages read in the whole database, which must have no other
/// table or row. Its first connection creates `sluice_journal`, which the next two scenarios need.
async fn a_long_transaction_does_not_slow_down_the_head(postgres: &Postgres) {
    let created = journal(postgres, "old", LIMIT)
        .swap(None, head(0), None)
        .await;
    assert!(created.unwrap());
    // A prepared transaction keeps every version of the head alive, as the snapshot of pg_dump
    // does. The 3,000 versions fill 170 pages.
    postgres.sql("BEGIN; SELECT txid_current(); PREPARE TRANSACTION 'dump'");
    postgres.sql(
        "DO 'BEGIN FOR n IN 1..3000 LOOP UPDATE sluice_journal SET value = value; END LOOP; END'",
    );
    let pages = async || {
        // A session reports its counts when it ends.
        sessions(postgres, "true", 0).await;
        let query = "SELECT heap_blks_hit + heap_blks_read FROM pg_statio_user_tables";
        postgres.sql(query).parse::<u32>().unwrap()
    };
    let before = pages().await;
    let [mut leader, mut follower] = [(); 2].map(|()| journal(postgres, "old", LIMIT));
    for n in 0..100 {
        assert!(leader.swap(Some(head(n)), head(n + 1), None).await.unwrap());
        assert_eq!(follower.read(None).await.unwrap().head, Some(head(n + 1)));
    }
    drop((leader, follower));
    let each = (pages().await - before) / 200;
    assert!((1..40).contains(&each), "{each} pages per statement");
    postgres.sql("ROLLBACK PREPARED 'dump'");
}

/// Needs `sluice_journal` to exist. The trigger stands for a `statement_timeout`, without depending
/// on the machine's speed.
async fn a_trim_deletes_in_small_statements(postgres: &Postgres) {
    postgres.sql(
        "INSERT INTO sluice_journal SELECT 'trim', 'log/' || n, repeat('x', CASE WHEN n <= 12 THEN 1048576 ELSE 1 END)::bytea
            FROM generate_series(1, 3500) n;
        INSERT INTO sluice_journal VALUES ('trim', 'log0', '');
        CREATE FUNCTION small() RETURNS trigger LANGUAGE plpgsql AS
            'BEGIN ASSERT (SELECT count(*) <= 1000 AND coalesce(sum(length(value)), 0) <= 5242880 FROM deleted); RETURN NULL; END';
        CREATE TRIGGER small AFTER DELETE ON sluice_journal REFERENCING OLD TABLE AS deleted EXECUTE FUNCTION small()",
    );
    let log = "log/".to_owned().."log0".to_owned();
    journal(postgres, "trim", LIMIT).delete(log).await.unwrap();
    assert_eq!(
        postgres.sql("SELECT key FROM sluice_journal WHERE store = 'trim'"),
        "log0"
    );
}

fn configure(postgres: &Postgres, setting: &str) {
    postgres.sql(&format!("ALTER SYSTEM SET {setting}"));
    postgres.sql("SELECT pg_reload_conf()");
}

/// Needs `sluice_journal` to exist, and leaves the server at `synchronous_commit = local`.
///
/// A deferred trigger records the server's value, and the one with which each write commits.
async fn a_reload_makes_commits_stricter_but_never_weaker(postgres: &Postgres) {
    postgres.sql(
        "CREATE TABLE commits (server text, used text);
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN
            INSERT INTO commits SELECT reset_val, setting FROM pg_settings WHERE name = 'synchronous_commit';
            RETURN NULL; END$$;
        CREATE CONSTRAINT TRIGGER note AFTER INSERT OR UPDATE OR DELETE ON sluice_journal
            INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note()",
    );
    let session = tokio::sync::Mutex::new(journal(postgres, "reload", LIMIT));
    session.lock().await.read(None).await.unwrap();
    configure(postgres, "search_path = elsewhere");
    for (server, used) in [
        ("off", "on"),
        ("remote_apply", "remote_apply"),
        ("local", "on"),
    ] {
        configure(postgres, &format!("synchronous_commit = {server}"));
        let write = || async {
            postgres.sql("DELETE FROM public.commits");
            let mut session = session.lock().await;
            assert!(session.swap(None, head(0), None).await.unwrap());
            assert!(session.swap(Some(head(0)), head(1), None).await.unwrap());
            session.put(("row".to_owned(), head(2))).await.unwrap();
            session.delete(String::new().."~".to_owned()).await.unwrap();
            let seen = postgres.sql(&format!(
                "SELECT DISTINCT used FROM public.commits WHERE server = '{server}'"
            ));
            (!seen.is_empty()).then_some(seen).ok_or(String::new())
        };
        // A reload can arrive between a statement and its commit, so only later writes count.
        eventually("the session to see the reload", LIMIT, write).await;
        let seen = write().await.unwrap();
        assert_eq!(seen, used, "the server has {server}");
    }
    configure(postgres, "search_path = public");
    postgres.sql("DROP TRIGGER note ON public.sluice_journal");
}

/// Needs the server at `synchronous_commit = local`, as the previous scenario leaves it. A commit
/// then waits for the standby only because the journal overrides that setting.
///
/// Runs last, because it leaves the server waiting for a standby that does not exist.
async fn a_commit_without_its_standby_blocks_little_and_is_never_acknowledged(postgres: &Postgres) {
    let mut leader = journal(postgres, "away", LIMIT);
    assert!(leader.swap(None, head(0), None).await.unwrap());
    postgres.sql("ALTER SYSTEM SET synchronous_standby_names = 'away'");
    postgres.sql("SELECT pg_reload_conf()");
    let writing = tokio::spawn(async move {
        let mut n = 0;
        while leader.swap(Some(head(n)), head(n + 1), None).await? {
            n += 1;
        }
        Ok::<_, sluice_replica::ReplicaError>(())
    });
    sessions(postgres, "wait_event = 'SyncRep'", 1).await;
    let server_wide_locks = "SELECT count(*) FROM pg_locks WHERE classid = 'pg_database'::regclass";
    assert_eq!(
        postgres.sql(server_wide_locks),
        "0",
        "other stores can commit"
    );

    let visible = journal(postgres, "away", LIMIT)
        .read(None)
        .await
        .unwrap()
        .head;
    let mut candidate = journal(postgres, "away", Duration::from_millis(200));
    for _ in 0..3 {
        assert!(
            candidate
                .swap(visible.clone(), "new".into(), None)
                .await
                .is_err()
        );
    }
    sessions(postgres, "wait_event IS DISTINCT FROM 'SyncRep'", 0).await;

    postgres
        .sql("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'");
    let result = tokio::time::timeout(LIMIT / 2, writing).await;
    let error = result.unwrap().unwrap().unwrap_err().to_string();
    assert!(error.contains("standby was cancelled"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn postgres_with_slow_commits_takes_writes() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = Engine::postgres().await;
    let mut replica = Replica::new(dir.path(), &engine, 0, &[]);
    replica.start().await;
    let Engine::Postgres(postgres) = &mut engine else {
        unreachable!();
    };
    // A deferred trigger runs during the commit.
    postgres.sql(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(1.2); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER slow AFTER UPDATE ON sluice_journal INITIALLY DEFERRED
            FOR EACH ROW WHEN (new.key = 'head') EXECUTE FUNCTION slow()",
    );
    for value in ["1", "2", "3"] {
        put(&replica.url, "key", value).await;
    }
    assert_eq!(get(&replica.url, "key").await, "3");
    let log = replica.process.as_ref().unwrap().log_tail(100);
    for warning in ["a third of the leader lease", "does not use TLS"] {
        assert!(log.contains(warning), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn postgres_copies_stay_separate_and_a_read_only_one_serves_reads() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::postgres().await;
    let Engine::Postgres(postgres) = &engine else {
        unreachable!();
    };
    let mut original = Replica::new(dir.path(), &engine, 0, &[]);
    original.start().await;
    put(&original.url, "key", "original").await;
    postgres.sql("INSERT INTO sluice_journal SELECT 'copy', key, value FROM sluice_journal");
    let mut copy = Replica::new(dir.path(), &engine, 1, &["--engine-store=copy"]);
    copy.start().await;
    put(&copy.url, "key", "copy").await;
    assert_eq!(get(&original.url, "key").await, "original");
    assert_eq!(get(&copy.url, "key").await, "copy");

    let mut standby = postgres.standby();
    standby.start().await;
    let set_read_only = |value: &str| {
        postgres.sql(&format!(
            "ALTER SYSTEM SET default_transaction_read_only = {value}"
        ));
        postgres.sql("SELECT pg_reload_conf()");
    };
    set_read_only("on");
    unready(&original.url, "no leader").await;
    assert!(try_put(&original.url, "key", "lost").await.is_err());
    assert_reads_do_not_wait_for_elections(&original.url, "original", 20).await;

    // A read-only primary is used only while the other host responds as a standby. Once that host
    // is down, it may have been promoted, and the primary may be out of date.
    let ports = format!("{},{}", standby.port, postgres.port);
    let both = format!("host=127.0.0.1,127.0.0.1 port={ports} user=sluice dbname=postgres");
    let both = EngineOptions::new(EngineKind::Postgres, both);
    let page = Journal::new(&both, LIMIT).read(None).await.unwrap();
    assert!(page.head.is_some());
    standby.crash();
    assert!(Journal::new(&both, LIMIT).read(None).await.is_err());

    set_read_only("off");
    put(&original.url, "key", "again").await;
    reads_pass_the_commits_that_wait_for_a_standby(postgres, &original.url).await;
}

/// Needs a writable server, and a replica at `url` that has stored "again" under "key".
async fn reads_pass_the_commits_that_wait_for_a_standby(postgres: &Postgres, url: &str) {
    configure(postgres, "synchronous_standby_names = 'away'");
    unready(url, "no leader").await;
    assert_reads_do_not_wait_for_elections(url, "again", 10).await;
    configure(postgres, "synchronous_standby_names = ''");
    put(url, "key", "back").await;
}

/// Reads "key" repeatedly from a replica whose elections all fail, each with one engine error.
///
/// If every read waited for the next election, there would be at least `reads - 1` errors: the last
/// read can return before its election has failed. Any smaller count rules that out. The bound is
/// no tighter because the replica retries on a timer, so a slow machine sees more elections.
async fn assert_reads_do_not_wait_for_elections(url: &str, value: &str, reads: u64) {
    let errors_before = engine_errors(url).await;
    for _ in 0..reads {
        assert_eq!(get(url, "key").await, value);
    }
    let elections = engine_errors(url).await - errors_before;
    assert!(
        elections < reads - 1,
        "{elections} elections during {reads} reads"
    );
}
