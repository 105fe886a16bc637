//! An engine in memory, whose endpoints fail as a test says.

use std::collections::BTreeMap;
use std::future::pending;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::format::Head;
use crate::journal::{HEAD, Page, Row, Session};
use crate::{EngineKind, EngineOptions, ReplicaError};

/// As on PostgreSQL.
const INSPECTION_ROUND_TRIPS: u32 = 6;

/// The rows of one store.
#[derive(Clone, Default)]
pub(super) struct Engine(watch::Sender<BTreeMap<String, Bytes>>);

impl Engine {
    pub(super) fn head(&self) -> Head {
        Head::parse(self.0.borrow()[HEAD].clone()).unwrap()
    }

    /// Options with one new endpoint for each of `faults`.
    pub(super) fn options(&self, faults: &[Fault]) -> EngineOptions {
        let hosts = vec!["127.0.0.1:1"; faults.len()].join(",");
        // For etcd, the client would first look for its leader over the network.
        let mut options =
            EngineOptions::new(EngineKind::Postgres, format!("postgres://u@{hosts}/db"));
        for &fault in faults {
            options.fakes.push(Arc::new(Endpoint {
                engine: self.clone(),
                fault: Mutex::new(fault),
                counts: Mutex::default(),
            }));
        }
        options
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    None,
    /// Connections and requests fail at once.
    Refusing,
    /// Connections and requests get no response.
    Silent,
    /// A swap takes this long, and is dropped if the client gives up.
    SlowCommits(Duration),
    /// A read that returns log entries takes this long.
    SlowLog(Duration),
    /// Every read takes this long.
    SlowReads(Duration),
    /// The next swap with a row is written, but gets no response.
    LostResponse,
    /// A put of several rows is rejected.
    SmallRequests,
    /// Only reads and deletions work.
    Full,
}

#[derive(Default)]
pub(super) struct Counts {
    pub(super) connections: u32,
    pub(super) reclaims: u32,
    pub(super) tunings: u32,
    pub(super) table_scans: u32,
    pub(super) rows_per_put: Vec<usize>,
}

/// One client's way to the engine.
pub(crate) struct Endpoint {
    engine: Engine,
    pub(super) fault: Mutex<Fault>,
    pub(super) counts: Mutex<Counts>,
}

impl Endpoint {
    pub(crate) async fn connect(self: &Arc<Self>) -> Result<Arc<dyn Session>, ReplicaError> {
        self.counts.lock().connections += 1;
        self.reach().await?;
        Ok(Arc::clone(self) as _)
    }

    async fn reach(&self) -> Result<Fault, ReplicaError> {
        let fault = *self.fault.lock();
        match fault {
            Fault::Refusing => Err(ReplicaError::Unavailable("refused".to_owned())),
            Fault::Silent => pending().await,
            _ => Ok(fault),
        }
    }

    async fn reach_to_write(&self) -> Result<Fault, ReplicaError> {
        match self.reach().await? {
            Fault::Full => Err(ReplicaError::Full("no space".to_owned())),
            fault => Ok(fault),
        }
    }
}

#[tonic::async_trait]
impl Session for Endpoint {
    async fn read(&self, keys: Option<Range<String>>) -> Result<Page, ReplicaError> {
        let fault = self.reach().await?;
        let keys = keys.unwrap_or_default();
        let is_entry = |(key, _): (&String, _)| key.starts_with("log/");
        let has_entries = self.engine.0.borrow().range(keys.clone()).any(is_entry);
        if let (Fault::SlowLog(time), true) | (Fault::SlowReads(time), _) = (fault, has_entries) {
            sleep(time).await;
        }
        if let Fault::SlowCommits(_) = fault {
            // A waiting read needs a check of the head that begins at a later instant.
            sleep(Duration::from_millis(1)).await;
        }
        let table = self.engine.0.borrow();
        let rows = table.range(keys);
        Ok(Page {
            head: table.get(HEAD).cloned(),
            rows: rows
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect(),
        })
    }

    async fn swap(
        &self,
        expected: Option<Bytes>,
        head: Bytes,
        row: Option<Row>,
    ) -> Result<bool, ReplicaError> {
        let fault = self.reach_to_write().await?;
        if let Fault::SlowCommits(time) = fault {
            sleep(time).await;
        }
        let loses_response = fault == Fault::LostResponse && row.is_some();
        let is_swapped = self.engine.0.send_if_modified(|table| {
            let is_expected = table.get(HEAD) == expected.as_ref();
            if is_expected {
                table.insert(HEAD.to_owned(), head);
                table.extend(row);
            }
            is_expected
        });
        if loses_response {
            *self.fault.lock() = Fault::None;
            pending::<()>().await;
        }
        Ok(is_swapped)
    }

    async fn put(&self, rows: &[Row]) -> Result<(), ReplicaError> {
        if self.reach_to_write().await? == Fault::SmallRequests && rows.len() > 1 {
            return Err(ReplicaError::Invalid("request is too large".to_owned()));
        }
        self.counts.lock().rows_per_put.push(rows.len());
        self.engine
            .0
            .send_modify(|table| table.extend(rows.to_vec()));
        Ok(())
    }

    async fn delete(&self, keys: Range<String>) -> Result<Option<String>, ReplicaError> {
        self.reach().await?;
        self.engine
            .0
            .send_modify(|table| table.retain(|key, _| !keys.contains(key)));
        Ok(None)
    }

    async fn reclaim(&self) -> Result<(), ReplicaError> {
        self.reach().await?;
        self.counts.lock().reclaims += 1;
        Ok(())
    }

    async fn inspect(&self) -> Result<Option<u64>, ReplicaError> {
        if let Fault::SlowReads(time) = self.reach().await? {
            sleep(time * INSPECTION_ROUND_TRIPS).await;
        }
        Ok(None)
    }

    async fn table_bytes(&self) -> Result<Option<(u64, u64)>, ReplicaError> {
        self.counts.lock().table_scans += 1;
        Ok(Some((2, 1)))
    }

    /// The first attempt fails.
    async fn tune(&self) -> Result<(), ReplicaError> {
        let mut counts = self.counts.lock();
        counts.tunings += 1;
        match counts.tunings {
            1 => Err(ReplicaError::Unavailable("lock timeout".to_owned())),
            _ => Ok(()),
        }
    }

    async fn listen(&self, changed: &Notify) -> Result<(), ReplicaError> {
        let mut changes = self.engine.0.subscribe();
        loop {
            self.reach().await?;
            changed.notify_one();
            changes.changed().await.unwrap();
        }
    }
}
