//! The barrier for apiservers that store in this process's metastore.
//!
//! The store says which revision last changed the resource's keys, so no upstream call is needed.
//! A replica catches up first. While it cannot do so quickly, the feed uses probes instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::contents::Contents;
use crate::feed::FeedKey;

/// Objects whose keys are looked up to find the prefix. Some may have just changed.
const SAMPLES: usize = 16;

/// Catching up takes one request to the engine. After this long, an apiserver is likely faster.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(250);

/// The pause before a store that did not catch up is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The in-process store. Reads show only durable writes, but may lack the newest ones unless
/// [`Metastore::catch_up`] comes first.
pub trait Metastore: Send + Sync {
    /// Waits until reads show every write that any process acknowledged before this call. False if
    /// the store cannot prove that. The default suits a store that is the only writer.
    fn catch_up(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { true })
    }

    /// The current revision.
    fn revision(&self) -> u64;

    /// The revision that last wrote `key`; `None` if the key does not exist.
    fn mod_revision(&self, key: &str) -> Option<u64>;

    /// The changes under `prefix` after a revision, up to the current one or later. `None` if the
    /// store cannot tell at once.
    fn changes(&self, prefix: &str, after: u64) -> Option<PrefixChanges>;

    /// The value of a key, if it exists. The outer `None` means that the store failed.
    fn get<'a>(&'a self, _key: &'a str) -> BoxFuture<'a, Option<Option<StoredValue>>> {
        Box::pin(async { None })
    }

    /// All values under a prefix; `None` if the store failed.
    fn list<'a>(&'a self, _prefix: &'a str) -> BoxFuture<'a, Option<Vec<StoredValue>>> {
        Box::pin(async { None })
    }

    /// Writes a key if `revision` last wrote it, and then returns the new revision once that is
    /// durable. The outer `None` means that the store failed, and may or may not have written.
    fn swap<'a>(
        &'a self,
        _key: &'a str,
        _revision: u64,
        _value: Bytes,
    ) -> BoxFuture<'a, Option<Option<u64>>> {
        Box::pin(async { None })
    }
}

/// One key of the store.
#[derive(Clone, Debug)]
pub struct StoredValue {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) revision: u64,
}

impl StoredValue {
    /// `revision` is the one that last wrote the key.
    #[must_use]
    pub fn new(key: Bytes, value: Bytes, revision: u64) -> Self {
        StoredValue {
            key,
            value,
            revision,
        }
    }
}

/// See [`Metastore::changes`].
#[derive(Clone, Copy, Debug)]
pub struct PrefixChanges {
    newest: Option<u64>,
    through: u64,
}

impl PrefixChanges {
    /// `newest` is the last change, deletions included, and none follows it up to `through`.
    #[must_use]
    pub fn new(newest: Option<u64>, through: u64) -> Self {
        PrefixChanges { newest, through }
    }
}

/// Remembers that the store did not catch up in time, so that later reads do not wait for it.
#[derive(Default)]
pub(super) struct StoreHealth {
    is_suspended: AtomicBool,
    suspended: Notify,
}

impl StoreHealth {
    pub(super) fn is_suspended(&self) -> bool {
        self.is_suspended.load(Ordering::Relaxed)
    }

    pub(super) async fn catch_up(&self, store: &dyn Metastore) -> bool {
        let is_current = timeout(CATCH_UP_TIMEOUT, store.catch_up()).await == Ok(true);
        if !is_current && !self.is_suspended.swap(true, Ordering::Relaxed) {
            self.suspended.notify_one();
        }
        is_current
    }

    pub(super) async fn suspended(&self) {
        self.suspended.notified().await;
    }

    /// Ends the suspension once the store catches up in time.
    pub(super) async fn recover(&self, store: &dyn Metastore) {
        while !self.catch_up(store).await {
            sleep(RETRY_PAUSE).await;
        }
        self.is_suspended.store(false, Ordering::Relaxed);
    }
}

/// Where a custom resource's definition is stored, and the revision that last wrote it.
struct StoredDefinition {
    key: String,
    revision: u64,
}

/// Where a resource has been confirmed to be stored.
pub(super) struct Location {
    pub(super) store: Arc<dyn Metastore>,
    /// The policy's prefix.
    pub(super) root: String,
    prefix: String,
    /// Set for a custom resource, because a change of its definition can remove it.
    definition: Option<StoredDefinition>,
}

impl Location {
    /// Finds the prefix under which the store has a cached object at the same revision.
    pub(super) fn find(
        store: &Arc<dyn Metastore>,
        root: &str,
        key: &FeedKey,
        contents: &Contents,
        known: Option<&Location>,
    ) -> Option<Self> {
        let (objects, _) = contents.objects()?;
        let holds_sample = |prefix: &String| {
            objects.values().take(SAMPLES).any(|object| {
                store.mod_revision(&format!("{prefix}{}", object.key))
                    == Some(object.resource_version())
            })
        };
        let name = match key.resource.as_str() {
            "nodes" => "minions",
            "services" => "services/specs",
            "endpoints" => "services/endpoints",
            "replicationcontrollers" => "controllers",
            "ingresses" => "ingress",
            other => other,
        };
        let candidates = [
            format!("{root}/{name}/"),
            format!("{root}/{}/{}/", key.group, key.resource),
        ];
        let known = known
            .filter(|it| it.root == root)
            .map(|it| it.prefix.clone());
        let prefix = known.or_else(|| candidates.into_iter().find(holds_sample))?;
        let definition = if contents.codec.is_custom {
            let key = format!(
                "{root}/apiextensions.k8s.io/customresourcedefinitions/{}",
                key.name()
            );
            let revision = store.mod_revision(&key)?;
            Some(StoredDefinition { key, revision })
        } else {
            None
        };
        Some(Location {
            store: Arc::clone(store),
            root: root.to_owned(),
            prefix,
            definition,
        })
    }

    /// The revision that last wrote a custom resource's definition.
    pub(super) fn definition_revision(&self) -> Option<u64> {
        self.store.mod_revision(&self.definition.as_ref()?.key)
    }

    /// The revision that a feed at `cached` must reach, and the one that it may then claim.
    pub(super) fn targets(&self, cached: u64) -> Option<(u64, u64)> {
        let is_redefined =
            |it: &StoredDefinition| self.store.mod_revision(&it.key) != Some(it.revision);
        // The store has not caught up, or the feed comes from another one.
        if cached > self.store.revision() || self.definition.as_ref().is_some_and(is_redefined) {
            return None;
        }
        let changes = self.store.changes(&self.prefix, cached)?;
        Some((changes.newest.unwrap_or(cached), changes.through))
    }
}
