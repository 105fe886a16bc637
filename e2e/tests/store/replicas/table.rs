//! The compression, autovacuum settings and size of the table in PostgreSQL.

use std::path::Path;

use sluice_e2e::metrics::Metrics;
use sluice_e2e::postgres::Postgres;
use sluice_e2e::process::eventually;
use sluice_e2e::robust::replicas::{Engine, LIMIT, Replica};
use sluice_replica::journal::Journal;

use super::operate::http_get;
use super::{engine_options, get, put};

const RAISED: &str = "{autovacuum_vacuum_cost_limit=2000}";
const HINT: &str = "SET COMPRESSION lz4";

/// The options of the table, and of its TOAST table.
fn options(postgres: &Postgres) -> String {
    postgres.sql(
        "SELECT heap.reloptions, toast.reloptions FROM pg_class heap, pg_class toast
            WHERE heap.relname = 'sluice_journal' AND toast.oid = heap.reltoastrelid",
    )
}

/// The storage and the compression of the values.
fn storage(postgres: &Postgres) -> String {
    postgres.sql(
        "SELECT attstorage, attcompression FROM pg_attribute
            WHERE attrelid = 'sluice_journal'::regclass AND attname = 'value'",
    )
}

/// Starts a replica as `role`, and waits until it has tuned and then measured the table.
async fn start(dir: &Path, engine: &Engine, role: &str) -> Replica {
    let mut replica = Replica::new(dir, engine, 0, &[]);
    for flag in &mut replica.flags {
        *flag = flag.replace("//sluice@", &format!("//{role}@"));
    }
    replica.start().await;
    eventually("the table's size", LIMIT, || async {
        let metrics = http_get(&replica.url, "/metrics").await;
        let is_measured = metrics.contains("\nsluice_store_engine_table_bytes ");
        is_measured.then_some(()).ok_or(metrics)
    })
    .await;
    replica
}

fn log(replica: &Replica) -> String {
    replica.process.as_ref().unwrap().log_tail(100)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn postgres_table_is_compressed_vacuumed_and_measured() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::postgres().await;
    let Engine::Postgres(postgres) = &engine else {
        unreachable!();
    };
    a_new_table_gets_both_settings(&dir.path().join("new"), &engine, postgres).await;
    postgres.sql("DROP TABLE sluice_journal");
    let dir = dir.path().join("old");
    without_lz4_a_table_stays_uncompressed_until_an_operator_acts(&dir, &engine, postgres).await;
    the_cost_limit_is_raised_only_where_it_is_low_and_unset(&dir, &engine, postgres).await;
    the_size_counts_dead_rows_and_every_store(&dir, &engine, postgres).await;
}

async fn a_new_table_gets_both_settings(dir: &Path, engine: &Engine, postgres: &Postgres) {
    std::fs::create_dir(dir).unwrap();
    let replica = start(dir, engine, "sluice").await;
    assert_eq!(options(postgres), format!("{RAISED}|{RAISED}"));
    put(&replica.url, "key", &"pod".repeat(50_000)).await;
    let methods = "SELECT DISTINCT pg_column_compression(value) FROM sluice_journal WHERE length(value) > 100000";
    assert_eq!(postgres.sql(methods), "lz4");
    assert!(!log(&replica).contains(HINT));
    let comment = "SELECT obj_description(oid, 'pg_constraint') FROM pg_constraint WHERE conname = 'sluice_journal_pkey'";
    assert_eq!(
        postgres.sql(comment),
        "sluice: default privileges revoked, v1"
    );
}

/// The trigger rejects lz4 as a server without it does.
async fn without_lz4_a_table_stays_uncompressed_until_an_operator_acts(
    dir: &Path,
    engine: &Engine,
    postgres: &Postgres,
) {
    std::fs::create_dir(dir).unwrap();
    postgres.sql(
        "CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS $$BEGIN
            IF current_query() ~ 'lz4' THEN RAISE feature_not_supported; END IF; END$$;
        CREATE EVENT TRIGGER refuse ON ddl_command_start EXECUTE FUNCTION refuse()",
    );
    let [mut one, mut other] =
        ["one", "other"].map(|store| Journal::new(&engine_options(engine, store), LIMIT));
    tokio::try_join!(one.read(None), other.read(None)).unwrap();
    postgres.sql("DROP EVENT TRIGGER refuse");

    let mut replica = start(dir, engine, "sluice").await;
    assert_eq!(storage(postgres), "e|");
    let value = "pod".repeat(50_000);
    put(&replica.url, "before", &value).await;
    let page = include_str!("../../../../docs/metastore-engines.md");
    let statement = page.lines().find(|line| line.contains(HINT)).unwrap();
    let logged = log(&replica);
    let count = logged.matches(statement.trim_end_matches(';')).count();
    assert_eq!(count, 1, "{logged}");
    postgres.sql(statement);
    assert_eq!(storage(postgres), "x|l");
    put(&replica.url, "after", &value).await;
    replica.terminate();

    let mut replica = start(dir, engine, "sluice").await;
    for key in ["before", "after"] {
        assert_eq!(get(&replica.url, key).await, value);
    }
    replica.terminate();
}

async fn the_cost_limit_is_raised_only_where_it_is_low_and_unset(
    dir: &Path,
    engine: &Engine,
    postgres: &Postgres,
) {
    let reset = "ALTER TABLE sluice_journal RESET (autovacuum_vacuum_cost_limit, toast.autovacuum_vacuum_cost_limit)";
    postgres.sql(reset);
    postgres.sql("CREATE ROLE guest LOGIN; GRANT ALL ON sluice_journal TO guest");
    let mut guest = start(dir, engine, "guest").await;
    let logged = log(&guest);
    guest.terminate();
    assert!(logged.contains("autovacuum may not keep up"), "{logged}");
    for (setting, expected) in [
        ("ALTER ROLE sluice SET vacuum_cost_limit = 2000", "|"),
        (
            "ALTER TABLE sluice_journal SET (autovacuum_vacuum_cost_limit = 300)",
            "{autovacuum_vacuum_cost_limit=300}|",
        ),
        (
            "ALTER TABLE sluice_journal SET (toast.autovacuum_vacuum_cost_limit = 300)",
            "|{autovacuum_vacuum_cost_limit=300}",
        ),
        // The TOAST table goes on inheriting both.
        (
            "ALTER TABLE sluice_journal SET (autovacuum_vacuum_cost_delay = 1)",
            "{autovacuum_vacuum_cost_delay=1,autovacuum_vacuum_cost_limit=2000}|",
        ),
    ] {
        postgres.sql(&format!("ALTER ROLE sluice RESET ALL; {reset}; {setting}"));
        start(dir, engine, "sluice").await.terminate();
        assert_eq!(options(postgres), expected, "{setting}");
    }
}

async fn the_size_counts_dead_rows_and_every_store(
    dir: &Path,
    engine: &Engine,
    postgres: &Postgres,
) {
    postgres.sql(
        "ALTER TABLE sluice_journal SET (toast.autovacuum_enabled = off), ALTER value SET STORAGE EXTERNAL;
        INSERT INTO sluice_journal SELECT 'other', n, repeat('x', 1048576)::bytea FROM generate_series(1, 9) n;
        DELETE FROM sluice_journal WHERE store = 'other' AND key > '2'",
    );
    let replica = start(dir, engine, "sluice").await;
    let metrics = Metrics::from(http_get(&replica.url, "/metrics").await);
    let mib = |name: &str| metrics.value::<u64>(name, &[]) >> 20;
    assert_eq!(mib("sluice_store_engine_table_live_bytes "), 2);
    let table = mib("sluice_store_engine_table_bytes ");
    assert!((9..12).contains(&table), "{table} MiB");
}
