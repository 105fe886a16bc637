//! Creates the table, and keeps its size in proportion to what it holds.

use sluice_metastore_client::causes;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Error};

/// Serializes replicas that start together.
const LOCK: &str = "SELECT pg_advisory_xact_lock(hashtext('sluice_journal'))";

/// The storage of `bytea` is `EXTENDED` by default. PostgreSQL 15 cannot name it here.
const CREATE_COMPRESSED: &str = r#"
    CREATE TABLE IF NOT EXISTS sluice_journal (
        store text COLLATE "C", key text COLLATE "C", value bytea COMPRESSION lz4 NOT NULL,
        PRIMARY KEY (store, key))"#;

/// `EXTERNAL` turns off pglz, which is too slow. This fails rather than alter an existing table.
const CREATE_UNCOMPRESSED: &str = r#"
    CREATE TABLE sluice_journal (
        store text COLLATE "C", key text COLLATE "C", value bytea NOT NULL,
        PRIMARY KEY (store, key));
    ALTER TABLE sluice_journal ALTER value SET STORAGE EXTERNAL"#;

/// For the operator, because it takes an exclusive lock. It must wait longer than `deadlock_timeout`,
/// a second by default, after which PostgreSQL cancels an autovacuum that is in its way.
const COMPRESS: &str = "SET lock_timeout = '1500ms'; ALTER TABLE sluice_journal ALTER value SET STORAGE EXTENDED, ALTER value SET COMPRESSION lz4";

/// With the default of 200, autovacuum frees dead rows more slowly than a busy store makes them.
const COST_LIMIT: i32 = 2000;

/// Whether the server's cost limit is below $1 and the table has none, whether the TOAST table
/// inherits options, and whether lz4 is available but unused. PostgreSQL 13 lacks `attcompression`.
const SETTINGS: &str = "
    SELECT coalesce(nullif(current_setting('autovacuum_vacuum_cost_limit')::int, -1),
                current_setting('vacuum_cost_limit')::int) < $1
            AND NOT EXISTS (SELECT FROM pg_options_to_table(heap.reloptions || toast.reloptions)
                WHERE option_name = 'autovacuum_vacuum_cost_limit'),
        heap.reloptions IS NOT NULL AND toast.reloptions IS NULL,
        EXISTS (SELECT FROM pg_settings WHERE name = 'default_toast_compression' AND 'lz4' = ANY (enumvals))
            AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = heap.oid AND attname = 'value'
                AND attstorage = 'x' AND to_jsonb(pg_attribute) ->> 'attcompression' = 'l')
    FROM pg_class heap LEFT JOIN pg_class toast ON toast.oid = heap.reltoastrelid
    WHERE heap.oid = 'sluice_journal'::regclass";

/// `pg_column_size` is the size after compression, and does not read the TOAST table.
const SIZE: &str = "
    SELECT pg_total_relation_size('sluice_journal'), coalesce(sum(pg_column_size(value)), 0)
    FROM sluice_journal";

/// Creates the table unless it exists, with compression if the server accepts that.
pub(super) async fn create(client: &Client) -> Result<(), Error> {
    let compressed = format!("{LOCK}; {CREATE_COMPRESSED}");
    if client.batch_execute(&compressed).await.is_ok() {
        return Ok(());
    }
    let uncompressed = format!("{LOCK}; {CREATE_UNCOMPRESSED}");
    match client.batch_execute(&uncompressed).await {
        Err(error) if error.code() == Some(&SqlState::DUPLICATE_TABLE) => Ok(()),
        result => result,
    }
}

/// Raises autovacuum's cost limit for the table, and logs what is left to the operator.
pub(super) async fn tune(client: &Client) -> Result<(), Error> {
    let settings = client.query_one(SETTINGS, &[&COST_LIMIT]).await?;
    if settings.try_get(0)? {
        raise_cost_limit(client, settings.try_get(1)?).await?;
    }
    if settings.try_get(2)? {
        tracing::info!(
            statement = COMPRESS,
            "PostgreSQL could compress sluice_journal: if every standby has lz4 too, run this statement as the table's owner"
        );
    }
    Ok(())
}

/// Its lock blocks no reads or writes. PostgreSQL cancels an autovacuum that holds it up.
async fn raise_cost_limit(client: &Client, toast_inherits: bool) -> Result<(), Error> {
    let option = format!("autovacuum_vacuum_cost_limit = {COST_LIMIT}");
    // With any option of its own, the TOAST table would stop inheriting the operator's.
    let statement = if toast_inherits {
        format!("ALTER TABLE sluice_journal SET ({option})")
    } else {
        format!("ALTER TABLE sluice_journal SET ({option}, toast.{option})")
    };
    // It does not wait for a standby. If a failover loses it, the next start repeats it.
    let transaction = format!(
        "SELECT set_config('synchronous_commit', 'local', true), set_config('lock_timeout', '5s', true);
        {statement}"
    );
    match client.batch_execute(&transaction).await {
        Ok(()) => tracing::info!(statement, "raised autovacuum's cost limit"),
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => tracing::warn!(
            error = causes(&error),
            statement,
            "autovacuum may not keep up with sluice_journal: run this statement as the table's owner"
        ),
        Err(error) => return Err(error),
    }
    Ok(())
}

/// The bytes of the table's files, and of the values that all stores have in it.
pub(super) async fn size(client: &Client) -> Result<(u64, u64), Error> {
    let row = client.query_one(SIZE, &[]).await?;
    let bytes = |column: usize| row.try_get(column).map(i64::unsigned_abs);
    Ok((bytes(0)?, bytes(1)?))
}
