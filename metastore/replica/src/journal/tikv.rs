//! TiKV as the engine, through optimistic transactions. A store's keys are under `/sluice/NAME/`.
//!
//! A transaction that is abandoned halfway blocks its keys until its locks expire. Commits therefore
//! run as tasks, which a caller's timeout does not cancel.

use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use sluice_metastore_client::tikv::{describe, each_error};
use tikv_client::transaction::HeartbeatOption;
use tikv_client::{CheckLevel, Error, Key, Transaction, TransactionClient, TransactionOptions};
use tokio::sync::Notify;

use super::{HEAD, JournalResult, Page, Row, Session};
use crate::{EngineOptions, ReplicaError};

const ROWS_PER_SCAN: u32 = 256;
const KEYS_PER_DELETE: u32 = 1024;
/// The client has no change feed, so a listener polls.
const POLL: Duration = Duration::from_millis(20);
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long TiKV keeps overwritten values for reads that are still running.
const RETENTION: Duration = Duration::from_secs(600);

#[derive(Clone)]
pub(super) struct Tikv {
    client: TransactionClient,
    prefix: String,
}

pub(super) async fn connect(options: &EngineOptions, index: usize) -> JournalResult<Tikv> {
    let access = options.access();
    let members = access.addresses()?;
    let member = members.get(index).expect("the index of an endpoint");
    let client = sluice_metastore_client::tikv::connect(&access, member).await;
    Ok(Tikv {
        client: client.map_err(error)?,
        prefix: format!("/sluice/{}/", options.store),
    })
}

#[expect(clippy::needless_pass_by_value, reason = "an argument of map_err")]
fn error(error: Error) -> ReplicaError {
    let is_full = |it: &&Error| matches!(it, Error::RegionError(it) if it.disk_full.is_some());
    if each_error(&error).iter().any(is_full) {
        return ReplicaError::Full(describe(&error));
    }
    ReplicaError::Unavailable(describe(&error))
}

async fn detached<T: Send + 'static>(
    work: impl Future<Output = JournalResult<T>> + Send + 'static,
) -> JournalResult<T> {
    let result = tokio::spawn(work).await;
    result.map_err(|it| ReplicaError::Unavailable(it.to_string()))?
}

/// Returns false if another transaction wrote one of the keys first, and nothing was written.
async fn commit(mut transaction: Transaction) -> JournalResult<bool> {
    let is_conflict = |it: &&Error| matches!(it, Error::KeyError(key) if key.conflict.is_some());
    detached(async move {
        match transaction.commit().await {
            Ok(_) => Ok(true),
            // A conflict ends the first phase, so removing the locks is safe.
            Err(failure) if each_error(&failure).iter().any(is_conflict) => {
                transaction.rollback().await.map_err(error)?;
                Ok(false)
            }
            // It may be committed, whatever the error says. A rollback could then undo half of it.
            Err(failure) => Err(error(failure)),
        }
    })
    .await
}

impl Tikv {
    fn key(&self, key: &str) -> Key {
        format!("{}{key}", self.prefix).into()
    }

    async fn begin(&self) -> JournalResult<Transaction> {
        // With heartbeats, the locks of a client that is stuck would never expire.
        let options = TransactionOptions::new_optimistic()
            .drop_check(CheckLevel::None)
            .heartbeat_option(HeartbeatOption::NoHeartbeat);
        self.client.begin_with_options(options).await.map_err(error)
    }

    async fn head(&self, transaction: &mut Transaction) -> JournalResult<Option<Bytes>> {
        let head = transaction.get(self.key(HEAD)).await.map_err(error)?;
        Ok(head.map(Bytes::from))
    }

    async fn rows(
        &self,
        transaction: &mut Transaction,
        keys: Range<String>,
    ) -> JournalResult<Vec<Row>> {
        let mut rows = Vec::new();
        let Range { mut start, end } = keys;
        while start < end {
            let pairs = transaction.scan(self.key(&start)..self.key(&end), ROWS_PER_SCAN);
            let before = rows.len();
            for pair in pairs.await.map_err(error)? {
                let key = Vec::from(pair.0);
                let key = String::from_utf8_lossy(key.get(self.prefix.len()..).unwrap_or_default());
                start = format!("{key}\0");
                rows.push((key.into_owned(), pair.1.into()));
            }
            if rows.len() - before < ROWS_PER_SCAN as usize {
                break;
            }
        }
        Ok(rows)
    }

    async fn delete_all(self, mut start: Key, end: Key) -> JournalResult<()> {
        while start < end {
            let mut transaction = self.begin().await?;
            let keys = transaction.scan_keys(start.clone()..end.clone(), KEYS_PER_DELETE);
            let keys: Vec<Key> = keys.await.map_err(error)?.collect();
            let Some(last) = keys.last().cloned() else {
                break;
            };
            for key in keys {
                transaction.delete(key).await.map_err(error)?;
            }
            if commit(transaction).await? {
                start = last;
            }
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Session for Tikv {
    async fn read(&self, keys: Option<Range<String>>) -> JournalResult<Page> {
        let started = Instant::now();
        let mut transaction = self.begin().await?;
        let page = Page {
            head: self.head(&mut transaction).await?,
            rows: self
                .rows(&mut transaction, keys.unwrap_or_default())
                .await?,
        };
        // After a long pause of this process, TiKV may have collected parts of the snapshot.
        if started.elapsed() > RETENTION / 2 {
            return Err(ReplicaError::Unavailable("a read took too long".to_owned()));
        }
        Ok(page)
    }

    async fn swap(
        &self,
        expected: Option<Bytes>,
        head: Bytes,
        row: Option<Row>,
    ) -> JournalResult<bool> {
        loop {
            let mut transaction = self.begin().await?;
            if self.head(&mut transaction).await? != expected {
                return Ok(false);
            }
            // The first key is the primary, whose commit decides the transaction.
            let rows = [(HEAD.to_owned(), head.clone())].into_iter();
            for (key, value) in rows.chain(row.clone()) {
                let put = transaction.put(self.key(&key), value);
                put.await.map_err(error)?;
            }
            if commit(transaction).await? {
                return Ok(true);
            }
        }
    }

    async fn put(&self, rows: &[Row]) -> JournalResult<()> {
        loop {
            let mut transaction = self.begin().await?;
            for (key, value) in rows {
                let put = transaction.put(self.key(key), value.clone());
                put.await.map_err(error)?;
            }
            if commit(transaction).await? {
                return Ok(());
            }
        }
    }

    /// A long log takes many transactions, and they continue after a timeout.
    async fn delete(&self, keys: Range<String>) -> JournalResult<Option<String>> {
        let start = self.key(&keys.start);
        let end = self.key(&keys.end);
        detached(self.clone().delete_all(start, end)).await?;
        Ok(None)
    }

    /// Moves the garbage collection safe point, of which a cluster has only one.
    async fn reclaim(&self) -> JournalResult<()> {
        let mut safe_point = self.client.current_timestamp().await.map_err(error)?;
        safe_point.physical -= RETENTION.as_secs().cast_signed() * 1000;
        self.client.gc(safe_point).await.map(drop).map_err(error)
    }

    async fn inspect(&self) -> JournalResult<Option<u64>> {
        Ok(None)
    }

    async fn listen(&self, changed: &Notify) -> JournalResult<()> {
        let mut seen = None;
        while let Ok(page) = tokio::time::timeout(POLL_TIMEOUT, self.read(None)).await {
            let head = Some(page?.head);
            if head != seen {
                seen = head;
                changed.notify_one();
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }
}
