//! The barrier for apiservers that store in this process's metastore.
//!
//! The store says which revision last changed the resource's keys, so no upstream call is needed.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::contents::Contents;
use crate::feed::FeedKey;

/// Objects whose keys are looked up to find the prefix. Some may have just changed.
const SAMPLES: usize = 16;

/// The in-process store. Reads must reflect every write that it has acknowledged.
pub trait Metastore: Send + Sync {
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

/// Where a resource has been confirmed to be stored.
pub(super) struct Location {
    store: Arc<dyn Metastore>,
    /// The policy's prefix.
    pub(super) root: String,
    prefix: String,
    /// The key and revision of a custom resource's definition, which can remove the resource.
    definition: Option<(String, u64)>,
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
            Some((key, revision))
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

    /// The revision that the feed must reach, and the one that it may then claim.
    pub(super) fn targets(&self, contents: &Contents) -> Option<(u64, u64)> {
        let cached = contents.revision();
        let is_redefined =
            |(key, revision): &(String, u64)| self.store.mod_revision(key) != Some(*revision);
        // A feed that is ahead of the store is fed by another one.
        if cached > self.store.revision() || self.definition.as_ref().is_some_and(is_redefined) {
            return None;
        }
        let changes = self.store.changes(&self.prefix, cached)?;
        Some((changes.newest.unwrap_or(cached), changes.through))
    }
}
