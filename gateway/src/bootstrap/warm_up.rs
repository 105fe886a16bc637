//! Remembers in `stateDir` which feeds are in use, and loads them at the next start.
//!
//! The file holds only their names. Without it, the first reads start the feeds.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::join_all;
use sluice_config::GatewayConfig;
use sluice_core::mode::Mode;
use sluice_core::runtime::clock;
use tokio::time::{sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::admin::{HealthChecks, Probe};
use crate::live::saved_feeds::{FILE, FeedsByCluster, Saved, VERSION, read};
use crate::snapshot::RoutingSnapshot;

/// If all replicas start together, no heartbeat passes meanwhile. A node that last renewed its
/// Lease ten seconds earlier must get through within 40.
const TIME_LIMIT: Duration = Duration::from_secs(20);

type Snapshot = Arc<ArcSwap<RoutingSnapshot>>;

/// The first load of the caches.
pub(super) struct WarmUp {
    snapshot: Snapshot,
    file: Option<PathBuf>,
    saved: FeedsByCluster,
    /// Another replica can serve meanwhile.
    delays_readiness: bool,
    finished: CancellationToken,
}

impl WarmUp {
    pub(super) fn start(config: &GatewayConfig, snapshot: Snapshot) -> Self {
        let file = config
            .state_dir
            .as_ref()
            .map(|dir| dir.as_path().join(FILE));
        let saved = file.as_deref().map(restore).unwrap_or_default();
        let mut serving = Vec::new();
        for (cluster, cache) in snapshot.load().caches() {
            cache.start_feeds(saved.get(cluster).map_or(&[], Vec::as_slice));
            if cache.mode() == Mode::Enforce {
                serving.push(Arc::clone(cache));
            }
        }
        let finished = CancellationToken::new();
        // Dropping the guard ends the warm-up, which happens at once if no cache serves reads.
        let finish = finished.clone().drop_guard();
        if !serving.is_empty() {
            tokio::spawn(async move {
                let loading = serving
                    .into_iter()
                    .map(|cache| async move { cache.loaded().await });
                if timeout(TIME_LIMIT, join_all(loading)).await.is_err() {
                    tracing::warn!(
                        "the watch cache has not loaded within {TIME_LIMIT:?}; reads are forwarded until it has"
                    );
                }
                drop(finish);
            });
        }
        WarmUp {
            snapshot,
            file,
            saved,
            delays_readiness: !config.single_gateway && config.api.is_none(),
            finished,
        }
    }

    pub(super) async fn finished(&self) {
        self.finished.cancelled().await;
    }

    /// Adds its readiness check, and keeps the file current until `stop`.
    pub(super) fn serve(self, health: &HealthChecks, stop: &CancellationToken) {
        if self.delays_readiness {
            let finished = self.finished;
            health.register("cache", Probe::Ready, move || {
                if finished.is_cancelled() {
                    Ok(())
                } else {
                    Err("the watch cache is loading".to_owned())
                }
            });
        }
        if let Some(file) = self.file {
            let saving = save_changes(self.snapshot, file, self.saved);
            tokio::spawn(stop.child_token().run_until_cancelled_owned(saving));
        }
    }
}

fn restore(path: &Path) -> FeedsByCluster {
    read(path).unwrap_or_else(|error| {
        tracing::warn!(path = %path.display(), %error, "cannot read the saved feeds; the first reads will start them");
        FeedsByCluster::new()
    })
}

async fn save_changes(snapshot: Snapshot, file: PathBuf, mut saved: FeedsByCluster) {
    loop {
        sleep_until(clock::next_second().into()).await;
        let clusters = feeds_to_save(&snapshot.load(), &saved);
        if clusters == saved {
            continue;
        }
        saved.clone_from(&clusters);
        let path = file.clone();
        let version = VERSION;
        let write = move || {
            let bytes = serde_json::to_vec(&Saved { version, clusters })?;
            sluice_core::atomic_file::write(&path, &bytes)
        };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
            tracing::warn!(path = %file.display(), %error, "cannot save which feeds are in use");
        }
    }
}

fn feeds_to_save(snapshot: &RoutingSnapshot, saved: &FeedsByCluster) -> FeedsByCluster {
    let clusters = snapshot.caches().filter_map(|(cluster, cache)| {
        let before = saved.get(cluster).map_or(&[][..], Vec::as_slice);
        let feeds = cache.feeds_to_remember(before);
        (!feeds.is_empty()).then(|| (cluster.to_owned(), feeds))
    });
    clusters.collect()
}
