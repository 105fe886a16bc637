//! PostgreSQL as the engine. All stores share the table `sluice_journal`.
//!
//! Every operation is a single statement, so a paused client holds no lock.

use std::future::poll_fn;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use sluice_metastore_client::causes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio_postgres::config::{LoadBalanceHosts, SslMode, TargetSessionAttrs};
use tokio_postgres::error::SqlState;
use tokio_postgres::{AsyncMessage, Client, Config, Connection, NoTls, Socket, Statement};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{HEAD, Outcome, Page, Row, Session};
use crate::{EngineOptions, ReplicaError};

/// Commits must be durable. Plans made while the table is small must keep using the index. The
/// keepalives end the session of a client that disappears in the middle of a statement.
const SETTINGS: &str = "
    SET default_transaction_isolation = 'read committed';
    SET enable_seqscan = off;
    SET jit = off;
    SET tcp_keepalives_idle = 2;
    SET tcp_keepalives_interval = 1;
    SET tcp_keepalives_count = 3;
    SELECT set_config('synchronous_commit', 'on', false)
        WHERE current_setting('synchronous_commit') NOT IN ('on', 'remote_apply')";

/// The lock serializes replicas that start together. `EXTERNAL` turns compression off.
const CREATE: &str = r#"
    SELECT pg_advisory_xact_lock(hashtext('sluice_journal'));
    CREATE TABLE IF NOT EXISTS sluice_journal (
        store text COLLATE "C", key text COLLATE "C", value bytea NOT NULL,
        PRIMARY KEY (store, key));
    ALTER TABLE sluice_journal ALTER value SET STORAGE EXTERNAL"#;

const READ: &str = "
    SELECT key, value FROM sluice_journal WHERE store = $1 AND key = 'head'
    UNION ALL
    SELECT key, value FROM sluice_journal WHERE store = $1 AND key >= $2 AND key < $3";

/// $2 is the expected head or null, $3 the new head, and $4 and $5 the row or null.
const SWAP: &str = "
    WITH updated AS (
        UPDATE sluice_journal SET value = $3::bytea
        WHERE store = $1::text AND key = 'head' AND value = $2::bytea RETURNING 1
    ), created AS (
        INSERT INTO sluice_journal SELECT $1, 'head', $3 WHERE $2 IS NULL
        ON CONFLICT DO NOTHING RETURNING 1
    ), swapped AS (
        SELECT FROM updated UNION ALL SELECT FROM created
    ), appended AS (
        INSERT INTO sluice_journal SELECT $1, $4::text, $5::bytea FROM swapped WHERE $4 IS NOT NULL
        ON CONFLICT (store, key) DO UPDATE SET value = excluded.value
    )
    SELECT pg_notify('sluice_journal', $1) FROM swapped";

const PUT: &str = "
    INSERT INTO sluice_journal VALUES ($1, $2, $3)
    ON CONFLICT (store, key) DO UPDATE SET value = excluded.value";

const DELETE: &str = "DELETE FROM sluice_journal WHERE store = $1 AND key >= $2 AND key < $3";

pub(super) struct Postgres {
    client: Client,
    store: String,
    read: Statement,
    swap: Statement,
    io: Io,
}

/// The task that drives a connection, and what it reports.
struct Io {
    notified: Arc<Notify>,
    ended: CancellationToken,
    _task: AbortOnDropHandle<()>,
}

fn config(options: &EngineOptions) -> Outcome<Config> {
    // The message leaves out the URL, which may contain a password.
    let invalid = |why: &str| {
        ReplicaError::Invalid(format!(
            "the engine endpoint is invalid ({why}): write postgres://USER@HOST:PORT/DATABASE"
        ))
    };
    let url = &options.endpoints;
    if !url.starts_with("postgres://") && !url.starts_with("postgresql://") {
        return Err(invalid("unknown scheme"));
    }
    let mut config: Config = url.parse().map_err(|it| invalid(&causes(&it)))?;
    if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
        return Err(invalid("no host"));
    }
    if let Some(user) = &options.user {
        config.user(user);
    }
    if let Some(password) = options.password()? {
        config.password(password);
    }
    if options.tls.cacert.is_some() {
        config.ssl_mode(SslMode::Require);
    } else if config.get_ssl_mode() == SslMode::Require || options.tls.cert.is_some() {
        let text = "TLS to PostgreSQL needs the engine's CA file";
        return Err(ReplicaError::Invalid(text.to_owned()));
    }
    // A standby would serve stale reads.
    config.target_session_attrs(TargetSessionAttrs::ReadWrite);
    config.application_name("sluice");
    Ok(config)
}

pub(super) fn validate(options: &EngineOptions) -> Outcome<()> {
    config(options)?;
    if options.tls.cacert.is_some() {
        options.tls.config()?;
    }
    Ok(())
}

pub(super) async fn connect(options: &EngineOptions, attempt: usize) -> Outcome<Postgres> {
    let mut config = config(options)?;
    if attempt > 0 {
        // Otherwise a first host that drops packets would use up every timeout.
        config.load_balance_hosts(LoadBalanceHosts::Random);
    }
    let store = options.store.clone();
    let (client, io) = if options.tls.cacert.is_some() {
        let tls = MakeRustlsConnect::new(options.tls.config()?);
        let (client, connection) = config.connect(tls).await.map_err(error)?;
        (client, drive(connection, store.clone()))
    } else {
        let (client, connection) = config.connect(NoTls).await.map_err(error)?;
        (client, drive(connection, store.clone()))
    };
    client.batch_execute(SETTINGS).await.map_err(error)?;
    let read = match client.prepare(READ).await {
        Err(missing) if missing.code() == Some(&SqlState::UNDEFINED_TABLE) => {
            client.batch_execute(CREATE).await.map_err(error)?;
            client.prepare(READ).await
        }
        prepared => prepared,
    };
    Ok(Postgres {
        read: read.map_err(error)?,
        swap: client.prepare(SWAP).await.map_err(error)?,
        client,
        store,
        io,
    })
}

fn drive<T>(mut connection: Connection<Socket, T>, store: String) -> Io
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (notified, ended) = (Arc::new(Notify::new()), CancellationToken::new());
    let (notify, guard) = (Arc::clone(&notified), ended.clone().drop_guard());
    let task = tokio::spawn(async move {
        let _guard = guard;
        while let Some(Ok(message)) = poll_fn(|cx| connection.poll_message(cx)).await {
            if matches!(message, AsyncMessage::Notification(it) if it.payload() == store) {
                notify.notify_one();
            }
        }
    });
    Io {
        notified,
        ended,
        _task: AbortOnDropHandle::new(task),
    }
}

fn error(error: tokio_postgres::Error) -> ReplicaError {
    let text = causes(&error);
    // Authorization, an unknown database or schema, and missing privileges.
    let is_invalid = |code: &SqlState| {
        ["28", "3D", "3F", "42"]
            .iter()
            .any(|it| code.code().starts_with(it))
    };
    if error.code().is_some_and(is_invalid) {
        ReplicaError::Invalid(format!("the engine rejected a request: {text}"))
    } else {
        ReplicaError::Unavailable(text)
    }
}

#[tonic::async_trait]
impl Session for Postgres {
    async fn read(&self, keys: Option<Range<String>>) -> Outcome<Page> {
        let Range { start, end } = keys.unwrap_or_default();
        let rows = self
            .client
            .query(&self.read, &[&self.store, &start, &end])
            .await;
        let mut page = Page::default();
        for row in rows.map_err(error)? {
            let key: String = row.try_get(0).map_err(error)?;
            let value = Bytes::copy_from_slice(row.try_get(1).map_err(error)?);
            if key == HEAD {
                page.head = Some(value);
            } else {
                page.rows.push((key, value));
            }
        }
        page.rows.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        Ok(page)
    }

    async fn swap(&self, expected: Option<Bytes>, head: Bytes, row: Option<Row>) -> Outcome<bool> {
        let (key, value) = row.unzip();
        let (expected, head, value) = (expected.as_deref(), head.as_ref(), value.as_deref());
        // `query` returns only after the commit, which comes after the row.
        let rows = self
            .client
            .query(&self.swap, &[&self.store, &expected, &head, &key, &value])
            .await;
        Ok(!rows.map_err(error)?.is_empty())
    }

    async fn put(&self, (key, value): Row) -> Outcome<()> {
        let value: &[u8] = &value;
        let result = self.client.execute(PUT, &[&self.store, &key, &value]).await;
        result.map(drop).map_err(error)
    }

    async fn delete(&self, keys: Range<String>) -> Outcome<()> {
        let result = self
            .client
            .execute(DELETE, &[&self.store, &keys.start, &keys.end])
            .await;
        result.map(drop).map_err(error)
    }

    /// Autovacuum does this.
    async fn reclaim(&self) -> Outcome<()> {
        Ok(())
    }

    async fn inspect(&self) -> Outcome<Option<u64>> {
        let query = "SELECT current_setting('synchronous_standby_names'), current_setting('fsync')";
        let row = self.client.query_one(query, &[]).await.map_err(error)?;
        if row.try_get::<_, &str>(0).map_err(error)?.is_empty() {
            tracing::warn!(
                "PostgreSQL has no synchronous standby: a database failover can lose acknowledged writes"
            );
        }
        if row.try_get::<_, &str>(1).map_err(error)? != "on" {
            tracing::warn!(
                "PostgreSQL runs with fsync off: a power loss can lose acknowledged writes"
            );
        }
        Ok(None)
    }

    async fn listen(&self, changed: &Notify) -> Outcome<()> {
        let listening = self.client.batch_execute("LISTEN sluice_journal").await;
        listening.map_err(error)?;
        loop {
            changed.notify_one();
            tokio::select! {
                () = self.io.notified.notified() => {}
                () = self.io.ended.cancelled() => return Ok(()),
            }
        }
    }
}
