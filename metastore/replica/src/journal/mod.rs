//! What replicas need from an engine: an ordered table of values, and one head that changes by
//! compare-and-swap. Engines know nothing of epochs, batches or elections.
//!
//! # Contract
//!
//! 1. A read is linearizable, and returns the head and the rows from one snapshot.
//! 2. A swap writes the head and its row atomically, and only if the head has the expected value.
//!    Of several swaps that expect the same value, at most one succeeds.
//! 3. What a successful call wrote survives a restart of the engine. After an error, a write may
//!    take effect at any later time, or never.
//! 4. Keys are ordered by their bytes. Stores with different names share nothing.
//! 5. A listener is woken after the head changes. This is only a hint; readers also poll.

mod etcd;
mod postgres;
#[cfg(feature = "tikv")]
mod tikv;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;

use crate::{EngineKind, EngineOptions, ReplicaError};

/// The key of the head. No range that callers use contains it.
const HEAD: &str = "head";
/// The timeout doubles after each timeout in a row, up to this factor, so a slow engine still works.
const SLOWDOWN_MAX: u32 = 8;

type Outcome<T> = Result<T, ReplicaError>;

/// A key and its value.
pub type Row = (String, Bytes);

/// The result of a read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page {
    /// The head, unless the store does not exist.
    pub head: Option<Bytes>,
    /// The rows in the range, in key order.
    pub rows: Vec<Row>,
}

/// One connection to an engine. See [`Journal`] for the methods.
#[tonic::async_trait]
trait Session: Send + Sync {
    async fn read(&self, keys: Option<Range<String>>) -> Outcome<Page>;
    async fn swap(&self, expected: Option<Bytes>, head: Bytes, row: Option<Row>) -> Outcome<bool>;
    async fn put(&self, row: Row) -> Outcome<()>;
    async fn delete(&self, keys: Range<String>) -> Outcome<()>;
    async fn reclaim(&self) -> Outcome<()>;
    async fn inspect(&self) -> Outcome<Option<u64>>;
    async fn listen(&self, changed: &Notify) -> Outcome<()>;
}

pub(crate) fn validate(options: &EngineOptions) -> Outcome<()> {
    match options.kind {
        EngineKind::Etcd => etcd::validate(options),
        EngineKind::Postgres => postgres::validate(options),
        EngineKind::Tikv if options.user.is_some() || options.password_file.is_some() => Err(
            ReplicaError::Invalid("TiKV has no users: use a client certificate".to_owned()),
        ),
        EngineKind::Tikv => Ok(sluice_metastore_client::tikv::validate(&options.access())?),
    }
}

/// A client of one store in an engine. It connects on first use, and after an error it connects
/// again, to the next endpoint. It does not retry.
pub struct Journal {
    options: EngineOptions,
    session: Option<Arc<dyn Session>>,
    connections: usize,
    timeout: Duration,
    slowdown: u32,
}

impl std::fmt::Debug for Journal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Journal").field(&self.options).finish()
    }
}

impl Journal {
    /// A client whose calls fail after `timeout`.
    #[must_use]
    pub fn new(options: &EngineOptions, timeout: Duration) -> Self {
        Journal {
            options: options.clone(),
            session: None,
            connections: 0,
            timeout,
            slowdown: 1,
        }
    }

    /// A client for checkpoints and trimming, which may take long.
    pub(crate) fn bulk(options: &EngineOptions) -> Self {
        Journal::new(options, Duration::from_secs(10))
    }

    /// Reads the head, and the rows in `keys`.
    ///
    /// # Errors
    /// `Unavailable`; `Invalid` when the engine rejects the credentials.
    pub async fn read(&mut self, keys: Option<Range<String>>) -> Outcome<Page> {
        self.call(|it| async move { it.read(keys).await }).await
    }

    /// Writes `head` and `row` if the head is `expected`, and returns whether it was. `None` expects
    /// that there is no head.
    ///
    /// # Errors
    /// As [`Journal::read`]. The outcome is then unknown.
    pub async fn swap(
        &mut self,
        expected: Option<Bytes>,
        head: Bytes,
        row: Option<Row>,
    ) -> Outcome<bool> {
        self.call(|it| async move { it.swap(expected, head, row).await })
            .await
    }

    /// Writes a row, whatever the head is.
    ///
    /// # Errors
    /// As [`Journal::swap`].
    pub async fn put(&mut self, row: Row) -> Outcome<()> {
        self.call(|it| async move { it.put(row).await }).await
    }

    /// Deletes the rows in `keys`.
    ///
    /// # Errors
    /// As [`Journal::swap`].
    pub async fn delete(&mut self, keys: Range<String>) -> Outcome<()> {
        self.call(|it| async move { it.delete(keys).await }).await
    }

    /// Lets the engine reuse the space of deleted and overwritten values.
    ///
    /// # Errors
    /// As [`Journal::read`].
    pub async fn reclaim(&mut self) -> Outcome<()> {
        self.call(|it| async move { it.reclaim().await }).await
    }

    /// Logs warnings about the engine's settings, and returns its quota in bytes, if it has one.
    ///
    /// # Errors
    /// As [`Journal::read`].
    pub async fn inspect(&mut self) -> Outcome<Option<u64>> {
        self.call(|it| async move { it.inspect().await }).await
    }

    /// Notifies `changed` once it is listening, and after each change of the head. Runs until the
    /// connection ends, and closes it when cancelled.
    ///
    /// # Errors
    /// As [`Journal::read`].
    pub async fn listen(&mut self, changed: &Notify) -> Outcome<()> {
        let session = self.call(|it| async { Ok(it) }).await?;
        self.session = None;
        session.listen(changed).await
    }

    async fn call<T, F>(&mut self, call: impl FnOnce(Arc<dyn Session>) -> F) -> Outcome<T>
    where
        F: Future<Output = Outcome<T>>,
    {
        let timeout = self.timeout * self.slowdown;
        let attempt = async { call(self.session().await?).await };
        let result = match tokio::time::timeout(timeout, attempt).await {
            Ok(result) => {
                self.slowdown = 1;
                result
            }
            Err(_elapsed) => {
                self.slowdown = SLOWDOWN_MAX.min(self.slowdown * 2);
                Err(ReplicaError::Unavailable(format!(
                    "no response within {timeout:?}"
                )))
            }
        };
        if result.is_err() {
            self.session = None;
        }
        result
    }

    async fn session(&mut self) -> Outcome<Arc<dyn Session>> {
        if let Some(session) = &self.session {
            return Ok(Arc::clone(session));
        }
        let attempt = self.connections;
        self.connections += 1;
        let session: Arc<dyn Session> = match self.options.kind {
            EngineKind::Etcd => Arc::new(Box::pin(etcd::connect(&self.options, attempt)).await?),
            EngineKind::Postgres => {
                Arc::new(Box::pin(postgres::connect(&self.options, attempt)).await?)
            }
            #[cfg(feature = "tikv")]
            EngineKind::Tikv => Arc::new(Box::pin(tikv::connect(&self.options, attempt)).await?),
            #[cfg(not(feature = "tikv"))]
            EngineKind::Tikv => {
                return Err(validate(&self.options).expect_err("there is no TiKV client"));
            }
        };
        Ok(Arc::clone(self.session.insert(session)))
    }

    /// [`Journal::put`], retried a few times.
    pub(crate) async fn put_retrying(&mut self, row: Row) -> Outcome<()> {
        for _ in 0..3 {
            if self.put(row.clone()).await.is_ok() {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        self.put(row).await
    }
}
