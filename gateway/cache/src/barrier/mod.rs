//! Proves that a feed has every write that was acknowledged before a request arrived.
//!
//! The same proof runs in the background. It finds a feed that has stalled, and keeps the revision
//! of a quiet one recent enough to resume at an apiserver that has just restarted.

mod metastore;
mod probe;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use sluice_core::runtime::clock;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::cache::Shared;
use crate::codec::Malformed;
use crate::contents::Contents;
use crate::feed::Feed;
use metastore::Location;
use probe::Prober;

pub use metastore::{Metastore, PrefixChanges};

/// After this long without proof, a read is forwarded. An apiserver waits as long for etcd.
const PROOF_TIMEOUT: Duration = Duration::from_secs(3);

/// The interval of the background check, and its interval after a first failure.
const CHECK_EVERY: Duration = Duration::from_secs(20);
const RECHECK_AFTER: Duration = Duration::from_secs(2);

pub(crate) struct Barrier {
    shared: Arc<Shared>,
    prober: Prober,
    location: ArcSwapOption<Location>,
    check_requested: Notify,
    /// The last check found no proof, so requests do not wait for one.
    is_failing: AtomicBool,
    /// Since when the feed is known to lack events.
    lagging_since: Mutex<Option<Instant>>,
    is_stalled: AtomicBool,
}

impl Barrier {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Barrier {
            shared,
            prober: Prober::default(),
            location: ArcSwapOption::empty(),
            check_requested: Notify::new(),
            is_failing: AtomicBool::new(false),
            lagging_since: Mutex::default(),
            is_stalled: AtomicBool::new(false),
        }
    }

    fn location(&self) -> Option<Arc<Location>> {
        let location = self.location.load_full()?;
        let is_declared =
            self.shared.settings.load().metastore_prefix.as_ref() == Some(&location.root);
        is_declared.then_some(location)
    }

    pub(crate) fn uses_metastore(&self) -> bool {
        self.location().is_some()
    }

    pub(crate) fn lagging_since(&self) -> Option<Instant> {
        *self.lagging_since.lock()
    }

    /// Whether the feed should reconnect, because it made no progress while events were due.
    pub(crate) fn take_stall(&self) -> bool {
        self.is_stalled.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn check_soon(&self) {
        self.check_requested.notify_one();
    }

    /// Waits up to `wait` for proof from the metastore. `None` if the metastore cannot give one.
    pub(crate) async fn pass_locally(&self, contents: &Contents, wait: Duration) -> Option<bool> {
        let (needed, through) = self.location()?.targets(contents)?;
        if contents.revision() < needed && timeout(wait, contents.reached(needed)).await.is_err() {
            self.check_soon();
            return Some(false);
        }
        contents.advance(through);
        Some(true)
    }

    /// Whether the contents now include every write that was acknowledged before this call.
    pub(crate) async fn pass(&self, contents: &Contents) -> bool {
        if let Some(passed) = self.pass_locally(contents, PROOF_TIMEOUT).await {
            return passed;
        }
        if self.is_failing.load(Ordering::Relaxed) {
            return false;
        }
        let Some(revision) = self.prober.current_revision().await else {
            return false;
        };
        let passed = timeout(PROOF_TIMEOUT, contents.reached(revision))
            .await
            .is_ok();
        if !passed {
            self.check_soon();
        }
        passed
    }

    /// Moves the revision past writes of other resources, if the metastore shows that there were no
    /// others. Returns whether it moved.
    pub(crate) fn skip_unchanged(&self, contents: &Contents) -> bool {
        let cached = contents.revision();
        let targets = self.location().and_then(|it| it.targets(contents));
        if let Some((_, through)) = targets.filter(|(needed, _)| *needed <= cached) {
            contents.advance(through);
        }
        contents.revision() > cached
    }

    /// Does the barrier's upstream work. Returns if the contents turn out to be wrong.
    pub(crate) async fn run(&self, feed: &Feed, contents: &Contents) -> Malformed {
        tokio::select! {
            why = self.prober.send_probes(feed, contents) => why,
            why = self.prober.draw_bookmarks(feed, contents) => why,
            why = self.check_periodically(feed, contents) => why,
        }
    }

    async fn check_periodically(&self, feed: &Feed, contents: &Contents) -> Malformed {
        let (mut due, mut seen, mut warned) = (clock::now() + CHECK_EVERY, None, false);
        let mut failures = 0;
        loop {
            let requested = timeout(Duration::from_millis(250), self.check_requested.notified());
            let is_requested = requested.await.is_ok();
            // An apiserver that has just started has no history from before. And the first object of
            // a resource makes it possible to confirm its place in the metastore.
            let root = self.shared.settings.load().metastore_prefix.clone();
            let has_sample = root.is_some() && contents.sizes().objects > 0;
            let now = Some((self.shared.cluster.usable_endpoints(), root, has_sample));
            if !feed.is_ready() || (!is_requested && now == seen && clock::now() < due) {
                continue;
            }
            seen = now;
            let passed = self.check(feed, contents, &mut warned).await;
            failures = if passed { 0 } else { failures + 1 };
            let pause = if passed {
                CHECK_EVERY
            } else {
                RECHECK_AFTER * failures
            };
            due = clock::now() + pause.min(CHECK_EVERY);
        }
    }

    async fn check(&self, feed: &Feed, contents: &Contents, warned: &mut bool) -> bool {
        let (began, cached) = (clock::now(), contents.revision());
        let store_before = self.shared.metastore.get().map(|it| it.revision());
        let Some(revision) = self.prober.current_revision().await else {
            return false;
        };
        self.confirm_metastore(feed, contents, (store_before, revision), warned);
        self.skip_unchanged(contents);
        let passed = timeout(PROOF_TIMEOUT, contents.reached(revision))
            .await
            .is_ok();
        self.is_failing.store(!passed, Ordering::Relaxed);
        // Without events to show for it, the apiserver may simply send no bookmarks.
        let is_lagging = !passed && self.prober.newest_event() > contents.revision();
        self.is_stalled.store(
            is_lagging && contents.revision() == cached,
            Ordering::Relaxed,
        );
        let mut since = self.lagging_since.lock();
        if is_lagging && since.is_none() {
            let (cluster, resource) = (self.shared.cluster.name(), feed.key.name());
            tracing::warn!(
                cluster,
                resource,
                "the cache is behind the apiserver; new reads are forwarded"
            );
        }
        *since = is_lagging.then(|| since.unwrap_or(began));
        passed
    }

    /// The store is the apiservers' if it was at the probed revision while the probe ran.
    fn confirm_metastore(
        &self,
        feed: &Feed,
        contents: &Contents,
        (before, probed): (Option<u64>, u64),
        warned: &mut bool,
    ) {
        let settings = self.shared.settings.load();
        let Some(root) = &settings.metastore_prefix else {
            return self.location.store(None);
        };
        let store = self.shared.metastore.get().zip(before);
        let store = store.filter(|(store, before)| (*before..=store.revision()).contains(&probed));
        let known = self.location.load_full();
        let location = store.and_then(|(store, _)| {
            Location::find(store, root, &feed.key, contents, known.as_deref())
        });
        let is_refuted = location.is_none() && (store.is_none() || contents.sizes().objects > 0);
        if is_refuted && !*warned {
            let (cluster, resource) = (self.shared.cluster.name(), feed.key.name());
            tracing::warn!(
                cluster,
                resource,
                "the resource was not found under {root} in this process's single-node metastore, so consistent reads use probes; check metastorePrefix"
            );
        }
        *warned = is_refuted;
        self.location.store(location.map(Arc::new));
    }
}
