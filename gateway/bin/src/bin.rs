//! The bin of one cluster: its settings, and the state that outlives a reload.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_core::runtime::ration::may_warn;
use sluice_kube::Transport;
use tokio::sync::Semaphore;

use crate::disk::{Bounds, Store};
use crate::doubt::Doubt;
use crate::error::{REASONS, SaveError};
use crate::keys::Keys;
use crate::recent::Recent;
use crate::scope::Scope;

/// Returns the active bins, by cluster name.
pub type Bins = Arc<dyn Fn() -> BTreeMap<String, Arc<Bin>> + Send + Sync>;

/// Namespaces and CRDs that are saved at once. Each holds up to four pages, and a collection one.
const LARGE_DELETIONS_MAX: usize = 4;

/// Callers who are known to have permission to delete something.
const CALLERS_MAX: usize = 20_000;
const CALLER_LIFETIME: Duration = Duration::from_secs(10 * 60);

/// Helm releases that are being uninstalled at once. A record takes up to 1.5 MiB.
const RELEASES_MAX: usize = 16;
const RELEASE_LIFETIME: Duration = Duration::from_secs(30 * 60);

/// What a `RecycleBin` says.
#[non_exhaustive]
pub struct Settings {
    /// Its age and size.
    pub bounds: Bounds,
    /// For saving the contents of a namespace, CRD or collection.
    pub max_wait: Duration,
    /// Which deletions are saved.
    pub scope: Scope,
    /// Empty if Secrets are not saved.
    pub keys: Keys,
    /// Whether a deletion that cannot be saved is denied.
    pub is_required: bool,
}

impl Settings {
    /// Settings for all deletions, without keys.
    #[must_use]
    pub fn new(bounds: Bounds, max_wait: Duration) -> Self {
        Settings {
            bounds,
            max_wait,
            scope: Scope::default(),
            keys: Keys::default(),
            is_required: false,
        }
    }
}

/// The recycle bin of one cluster in one generation.
pub struct Bin {
    pub(crate) settings: Settings,
    pub(crate) store: Arc<Store>,
    pub(crate) cluster: Arc<dyn Transport + Send>,
    pub(crate) live: Arc<Live>,
}

pub(crate) struct Live {
    /// Separate from `collections`, so that nobody waits behind the namespace controller.
    pub(crate) containers: Semaphore,
    pub(crate) collections: Semaphore,
    /// Those whose last deletion was authorized.
    pub(crate) callers: Mutex<Recent<()>>,
    /// The records of Helm releases as they were before the uninstallation began, by UID.
    pub(crate) releases: Mutex<Recent<Bytes>>,
    pub(crate) doubts: Mutex<VecDeque<Doubt>>,
    failures: [AtomicU64; REASONS.len()],
}

/// The values of a bin's metrics.
#[derive(Debug)]
#[non_exhaustive]
pub struct Statistics {
    /// Objects that this process has saved.
    pub saved_objects: u64,
    /// Deletions that were not saved completely, by reason.
    pub failures: Vec<(&'static str, u64)>,
    /// Batches that were removed for space.
    pub evicted_batches: u64,
    /// Disk space in use.
    pub bytes: u64,
}

impl Bin {
    /// A bin that reads through `cluster`. It takes over the state of the `previous` generation.
    #[must_use]
    pub fn new(
        settings: Settings,
        store: Arc<Store>,
        cluster: Arc<dyn Transport + Send>,
        previous: Option<&Bin>,
    ) -> Arc<Self> {
        store.set_bounds(settings.bounds);
        let new = || {
            Arc::new(Live {
                containers: Semaphore::new(LARGE_DELETIONS_MAX),
                collections: Semaphore::new(LARGE_DELETIONS_MAX * 4),
                callers: Mutex::new(Recent::new(CALLERS_MAX, CALLER_LIFETIME)),
                releases: Mutex::new(Recent::new(RELEASES_MAX, RELEASE_LIFETIME)),
                doubts: Mutex::default(),
                failures: Default::default(),
            })
        };
        Arc::new(Bin {
            settings,
            store,
            cluster,
            live: previous.map_or_else(new, |it| Arc::clone(&it.live)),
        })
    }

    /// Its files.
    #[must_use]
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// The current values of its metrics.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        let failures = self.live.failures.iter().map(|it| it.load(Relaxed));
        let index = self.store.index.lock();
        Statistics {
            saved_objects: self.store.saved_objects.load(Relaxed),
            failures: REASONS.into_iter().zip(failures).collect(),
            evicted_batches: index.catalog.evicted,
            bytes: index.catalog.bytes(),
        }
    }

    pub(crate) fn record_failure(&self, user: &str, path: &str, error: &SaveError) {
        if let Some(count) = self.live.failures.get(error.reason()) {
            count.fetch_add(1, Relaxed);
        }
        if may_warn() {
            tracing::warn!(
                user,
                path,
                "the recycle bin cannot save a deletion: {error}"
            );
        }
    }
}
