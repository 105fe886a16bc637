//! A feed keeps one resource current in one encoding: it lists once, then watches.
//!
//! It lists again only when no apiserver has the history, or when it is found to be wrong. Open
//! watches then end with a 410: events between the two lists are unknown, or their clients hold the
//! same wrong objects. Only those that provably miss nothing go on; see `gap`.

mod arrivals;
mod backfill;
mod checks;
mod concurrent;
mod follow;
mod gap;
mod group;
mod load;
mod progress;
mod reason;
mod resume;
mod source;
mod usage;
mod verify;
mod watch_cache;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sluice_core::runtime::{Backoff, clock};
use sluice_kube::is_built_in_group;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::barrier::{Barrier, LagCause};
use crate::cache::{PagePermit, Shared};
use crate::codec::{Encoding, Malformed};
use crate::contents::Contents;
use crate::eviction::NoRoom;
use crate::recheck::Restarts;
use crate::sizes::extrapolate;
use crate::status::FeedStatus;
use crate::upstream::back_off;
use backfill::Backfill;
use checks::Check;
use gap::Gap;
use load::Loaded;
use progress::LoadProgress;

pub(crate) use arrivals::Arrivals;
pub(crate) use backfill::History;
pub(crate) use concurrent::{BURST_SIZE, ConcurrentReads, CountedRead};
pub(crate) use group::Group;
pub(crate) use progress::LOAD_AWAITED_MAX;
pub(crate) use reason::Reason;
pub(crate) use source::{Definition, FeedKey, Source, SourceError};
pub(crate) use usage::Usage;

/// The timeout of the upstream watch.
const WATCH_SECONDS: u64 = 1800;

/// How long clients wait for a feed that can reach an apiserver, but has not resumed or listed yet.
pub(crate) const RECONNECT_GRACE: Duration = Duration::from_secs(15);

/// How long watches stay open without an upstream watch. It covers an apiserver's restart, and
/// client-go takes as long to give up a silent connection.
const WATCH_GRACE: Duration = Duration::from_secs(45);

/// For watchers of retired contents to read their last events.
const DRAIN_GRACE: Duration = Duration::from_secs(5);

/// Pauses before the next list, doubling while lists fail or do not last.
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// The pause while all apiservers are down or starting, after an attempt that cost them nothing.
const STARTING_PAUSE: Duration = Duration::from_secs(1);

/// Lets the apiservers start to use a changed definition before the next list.
const REDEFINED_PAUSE: Duration = Duration::from_secs(1);

/// Once the pause has grown to this, nothing waits for the first list any more.
const FAILING_PAUSE: Duration = Duration::from_secs(2);

/// After this long, a resource that did not fit may have shrunk, and one that the apiservers did not
/// cache may be cached.
const UNUSABLE_RETRY: Duration = Duration::from_secs(600);

/// An apiserver at which the feed fell behind is tried last for this long.
const AVOID_FOR: Duration = Duration::from_secs(300);

/// Clients that were between two requests when wrong contents were retired are back within this time.
const WRONG_REMEMBERED_FOR: Duration = Duration::from_secs(60);

/// Why a feed gave up its contents, or could not get any.
#[derive(Debug, thiserror::Error)]
enum Stop {
    #[error(transparent)]
    Source(#[from] SourceError),
    /// The apiserver was unreachable before any page was requested.
    #[error(transparent)]
    NoDiscovery(SourceError),
    #[error("the cache differs from the apiserver: {0}")]
    Mismatch(Malformed),
    #[error("its CustomResourceDefinition has changed")]
    Redefined,
    #[error("an apiserver of another version returns its objects differently")]
    Upgraded,
    #[error(transparent)]
    TooLarge(#[from] NoRoom),
    #[error("the apiservers' own watch cache is off for it, so its reads are forwarded")]
    NoWatchCache { is_namespaced: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Loading,
    Ready,
    /// It was ready, and is resuming its watch or listing again.
    Reconnecting,
    TooLarge,
    Unavailable,
}

/// What a feed has from one list until the next.
#[derive(Clone)]
pub(crate) struct FeedData {
    pub(crate) contents: Arc<Contents>,
    /// Proves that these contents are current.
    pub(crate) barrier: Arc<Barrier>,
}

/// The apiserver of an upstream watch, and when that watch began.
#[derive(Clone, PartialEq, Eq)]
struct Connection {
    endpoint: Arc<str>,
    since: Instant,
}

/// A feed's state, as requests see it.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) phase: Phase,
    /// When the phase began.
    pub(crate) since: Instant,
    /// The last attempts found no apiserver that works.
    pub(crate) is_unreachable: bool,
    /// When the phase began, or when it last found no apiserver.
    pub(crate) reconnecting_since: Instant,
    /// Several lists in a row have failed although an apiserver is ready.
    keeps_failing: bool,
    pub(crate) data: Option<FeedData>,
    /// The last upstream watch, which may have ended.
    connection: Option<Connection>,
}

impl Link {
    fn enter(&mut self, phase: Phase) {
        if self.phase != phase {
            self.phase = phase;
            self.since = clock::now();
            self.reconnecting_since = self.since;
        }
    }

    pub(crate) fn contents(&self) -> Option<&Arc<Contents>> {
        self.data.as_ref().map(|data| &data.contents)
    }

    pub(crate) fn barrier(&self) -> Option<&Arc<Barrier>> {
        self.data.as_ref().map(|data| &data.barrier)
    }

    /// Whether its first list is under way, and worth waiting for.
    pub(crate) fn is_loading(&self) -> bool {
        self.phase == Phase::Loading && !self.keeps_failing
    }

    /// Whether the policy lets it serve although no apiserver is reachable.
    pub(crate) fn serves_stale(&self, stale_for: Option<Duration>) -> bool {
        self.phase == Phase::Reconnecting
            && self.is_unreachable
            && self.data.is_some()
            && stale_for.is_some_and(|it| clock::since(self.since) < it)
    }
}

#[derive(Default)]
pub(crate) struct Counts {
    pub(crate) hits: AtomicU64,
    pub(crate) misses: AtomicU64,
    pub(crate) overtaken: AtomicU64,
    pub(crate) handovers: AtomicU64,
    relists: AtomicU64,
    verifications: AtomicU64,
    mismatches: AtomicU64,
}

/// An apiserver at which the feed fell behind, or whose objects differed from etcd's.
struct AvoidedEndpoint {
    endpoint: Arc<str>,
    since: Instant,
}

#[derive(Default)]
struct Health {
    error: Option<String>,
    /// The last stop was a [`Stop::NoWatchCache`], which needs no action.
    lacks_watch_cache: bool,
    avoided: Vec<AvoidedEndpoint>,
}

/// Contents that were retired because they may have differed from the apiserver's.
#[derive(Clone, Copy)]
struct WrongContents {
    last_revision: u64,
    found_at: Instant,
}

#[derive(Default)]
struct PreviousContents {
    /// The last contents that were wrong.
    wrong: Option<WrongContents>,
    /// Set if the previous contents were right, but could not be resumed.
    gap: Option<Arc<Gap>>,
}

/// # Locks
/// - `link`: the phase and the contents, for which requests wait.
/// - `health`: what changes when its connection fails or falls behind.
/// - `previous`: what ended contents leave behind, for the watches that resume from them.
/// - `last_check`: its last check of the apiserver, which other feeds also read and clear.
/// - `load_progress`: how far the current list has come.
///
/// `link` comes first. While one of the mutexes is held, no other lock of any feed is taken.
pub(crate) struct Feed {
    pub(crate) key: FeedKey,
    pub(crate) shared: Arc<Shared>,
    pub(crate) link: watch::Sender<Link>,
    pub(crate) counts: Counts,
    pub(crate) usage: Usage,
    pub(crate) concurrent_reads: Arc<ConcurrentReads>,
    pub(crate) backfill: Backfill,
    pub(crate) restarts: Restarts,
    /// Stops the feed, and is cancelled when it has stopped by itself.
    pub(crate) stop: CancellationToken,
    /// See [`Feed::is_displaced`].
    pub(crate) displaced: AtomicBool,
    /// It does not fit any more, and keeps its contents only until its watches have left.
    pub(crate) evicted: AtomicBool,
    /// What its objects would take, as far as its last list or contents have shown.
    expected_bytes: AtomicU64,
    /// The part of that which it has read.
    known_bytes: AtomicU64,
    expected_raw_bytes: AtomicU64,
    health: Mutex<Health>,
    previous: Mutex<PreviousContents>,
    last_check: Mutex<Option<Check>>,
    load_progress: Mutex<Option<LoadProgress>>,
}

impl Feed {
    pub(crate) fn spawn(key: FeedKey, shared: &Arc<Shared>) -> Arc<Self> {
        let feed = Arc::new(Feed {
            key,
            shared: Arc::clone(shared),
            link: watch::Sender::new(Link {
                phase: Phase::Loading,
                since: clock::now(),
                is_unreachable: false,
                reconnecting_since: clock::now(),
                keeps_failing: false,
                data: None,
                connection: None,
            }),
            counts: Counts::default(),
            usage: Usage::new(clock::now()),
            stop: shared.stop.child_token(),
            concurrent_reads: Arc::default(),
            backfill: Backfill::default(),
            restarts: Restarts::default(),
            displaced: AtomicBool::new(false),
            evicted: AtomicBool::new(false),
            expected_bytes: AtomicU64::new(0),
            known_bytes: AtomicU64::new(0),
            expected_raw_bytes: AtomicU64::new(0),
            health: Mutex::default(),
            previous: Mutex::default(),
            last_check: Mutex::default(),
            load_progress: Mutex::default(),
        });
        let task = Arc::clone(&feed);
        shared.runtime.spawn(async move {
            task.stop.run_until_cancelled(Box::pin(task.run())).await;
            task.shut_down();
        });
        feed
    }

    /// Stops it, and frees its objects at once.
    pub(crate) fn shut_down(&self) {
        self.stop.cancel();
        self.retire(Phase::Unavailable);
        // Relayed watches then wait for its successor.
        self.backfill.note_progress();
    }

    pub(crate) fn contents(&self) -> Option<Arc<Contents>> {
        self.link.borrow().contents().cloned()
    }

    /// The contents with their barrier, whatever the phase.
    pub(crate) fn data(&self) -> Option<FeedData> {
        self.link.borrow().data.clone()
    }

    /// The contents, if they are connected and not known to be behind.
    pub(crate) fn current(&self) -> Option<Arc<Contents>> {
        let link = self.link.borrow();
        let FeedData { contents, barrier } = link.data.as_ref()?;
        (link.phase == Phase::Ready && !barrier.is_behind()).then(|| Arc::clone(contents))
    }

    /// The gap that a watch from `revision` would have to cross. Apiservers answer it with a 410.
    pub(crate) fn gap_after(&self, revision: u64) -> Option<Arc<Gap>> {
        let gap = self.previous.lock().gap.clone();
        gap.filter(|it| revision <= it.start())
    }

    async fn reserve_page(&self) -> PagePermit<'_> {
        self.shared.reserve_page(&self.key.group).await
    }

    /// The memory of its objects, or an estimate while it has none.
    pub(crate) fn bytes(&self) -> u64 {
        let held = self.contents().map(|it| it.sizes().held_bytes);
        held.unwrap_or_else(|| self.expected_bytes.load(Ordering::Relaxed))
    }

    /// Their encoded size in the same way, which stands for an apiserver's work.
    pub(crate) fn raw_bytes(&self) -> u64 {
        let raw = self.contents().map(|contents| contents.sizes().raw_bytes);
        raw.unwrap_or_else(|| self.expected_raw_bytes.load(Ordering::Relaxed))
    }

    /// The least that its objects would take.
    pub(crate) fn known_bytes(&self) -> u64 {
        self.known_bytes.load(Ordering::Relaxed)
    }

    /// Records that `count` objects of `raw_bytes` take `bytes`, and that `remaining` others follow.
    fn note_size(&self, bytes: u64, raw_bytes: u64, count: usize, remaining: u64) {
        let expected_raw = extrapolate(raw_bytes, count, remaining);
        self.expected_raw_bytes
            .store(expected_raw, Ordering::Relaxed);
        self.known_bytes.store(bytes, Ordering::Relaxed);
        let expected = extrapolate(bytes, count, remaining);
        self.expected_bytes.store(expected, Ordering::Relaxed);
    }

    /// Whether a client that resumes from `revision` may have got it from wrong contents. An
    /// apiserver would let it go on.
    pub(crate) fn is_wrong_at(&self, contents: &Contents, revision: u64) -> bool {
        let wrong = self.previous.lock().wrong;
        let may_be_wrong = wrong.is_some_and(|wrong| {
            revision <= wrong.last_revision && clock::since(wrong.found_at) < WRONG_REMEMBERED_FOR
        });
        may_be_wrong && !contents.has_revision(revision)
    }

    pub(crate) fn source<'a>(&'a self, endpoint: &'a str) -> Source<'a> {
        Source {
            cluster: &*self.shared.cluster,
            key: &self.key,
            endpoint,
        }
    }

    /// The apiserver that it is watching.
    pub(crate) fn endpoint(&self) -> Option<Arc<str>> {
        let link = self.link.borrow();
        let connection = link.connection.as_ref();
        let connection = connection.filter(|_| link.phase == Phase::Ready)?;
        Some(Arc::clone(&connection.endpoint))
    }

    /// The apiservers to call. The feed's own comes first: it is known to have the history, which
    /// one that has just restarted lacks.
    pub(crate) fn endpoints(&self) -> Vec<Arc<str>> {
        let mut endpoints = self.ranked_endpoints();
        if let Some(own) = self.endpoint() {
            endpoints.retain(|it| *it != own);
            endpoints.insert(0, own);
        }
        endpoints
    }

    /// In the balancer's order, but with the avoided ones last among those that work.
    fn ranked_alone(&self) -> Vec<Arc<str>> {
        let working = self.working_endpoints();
        let mut endpoints = self.shared.cluster.endpoints_by_preference();
        endpoints.sort_by_cached_key(|it| (!working.contains(it), self.avoided_since(it)));
        endpoints
    }

    fn working_endpoints(&self) -> Vec<Arc<str>> {
        let usable = self.shared.cluster.usable_endpoints();
        if usable.is_empty() {
            self.shared.cluster.serving_endpoints()
        } else {
            usable
        }
    }

    fn avoided_since(&self, endpoint: &str) -> Option<Instant> {
        let avoided = &self.health.lock().avoided;
        let found = avoided.iter().find(|it| *it.endpoint == *endpoint);
        found
            .map(|it| it.since)
            .filter(|at| clock::since(*at) < AVOID_FOR)
    }

    /// Whether it avoids any apiserver.
    pub(crate) fn has_fallen_behind(&self) -> bool {
        let avoided = &self.health.lock().avoided;
        avoided.iter().any(|it| clock::since(it.since) < AVOID_FOR)
    }

    pub(crate) fn set_avoided(&self, endpoint: &Arc<str>) {
        let avoided = &mut self.health.lock().avoided;
        avoided.retain(|it| it.endpoint != *endpoint && clock::since(it.since) < AVOID_FOR);
        avoided.push(AvoidedEndpoint {
            endpoint: Arc::clone(endpoint),
            since: clock::now(),
        });
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.link.borrow().phase == Phase::Ready
    }

    /// Whether its objects allow nodes to read Secrets and ConfigMaps.
    pub(crate) fn decides_node_volumes(&self) -> bool {
        let settings = self.shared.settings.load();
        settings.authorizes_locally
            && settings.authorizes_node_volumes
            && self.key.is_core("pods")
            && self.key.encoding == Encoding::Protobuf
    }

    /// Returns when the resource no longer exists.
    async fn run(&self) {
        let cluster = self.shared.cluster.name();
        let resource = self.key.name();
        let encoding = self.key.encoding.name();
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        let mut pause = Duration::ZERO;
        let mut has_loaded = false;
        let mut logged = String::new();
        let mut has_failed = false;
        loop {
            let loaded = Box::pin(load::load(self, has_failed)).await;
            has_failed = loaded.is_err();
            let stop = match loaded {
                Ok(loaded) => {
                    let objects = loaded.contents.sizes().objects;
                    let began = clock::now();
                    tracing::info!(cluster, resource, encoding, objects, "cache loaded");
                    let is_relist = std::mem::replace(&mut has_loaded, true);
                    self.counts
                        .relists
                        .fetch_add(is_relist.into(), Ordering::Relaxed);
                    let stop = self.serve(loaded).await;
                    // A successful list resets the pause only if its contents last, so that a feed
                    // that fails right after each list still backs off.
                    if clock::since(began) > RETRY_MAX {
                        pause = Duration::ZERO;
                    }
                    logged.clear();
                    stop
                }
                Err(Stop::Source(SourceError::NotFound)) if self.move_views_to_json() => return,
                Err(stop) => stop,
            };
            let message = stop.to_string();
            if message != logged {
                tracing::warn!(
                    cluster,
                    resource,
                    encoding,
                    "reads are forwarded until the cache is loaded: {message}"
                );
            }
            self.record_stop(&stop);
            logged = message;
            self.retire(phase_after(&stop, has_loaded));
            match stop {
                Stop::Source(SourceError::NotFound) if has_loaded => return,
                // Discovery can lag behind a new CRD, so the feed stops only after several
                // attempts. They also slow down a client whose reads keep restarting the feed.
                Stop::Source(SourceError::NotFound) if pause > Duration::from_secs(4) => return,
                Stop::TooLarge(_) => self.wait_for_memory(pause).await,
                Stop::NoWatchCache { is_namespaced } => {
                    self.until_watch_cache_may_be_on(is_namespaced).await
                }
                Stop::Redefined => sleep(pause.max(REDEFINED_PAUSE)).await,
                // Clients return seconds after an apiserver first serves, long before it is ready.
                Stop::NoDiscovery(_) | Stop::Source(SourceError::NotReady)
                    if self.shared.cluster.is_starting() && is_built_in_group(&self.key.group) =>
                {
                    self.wait_to_list(STARTING_PAUSE).await;
                    pause = Duration::ZERO;
                }
                _ if self.wait_to_list(pause).await => pause = Duration::ZERO,
                _ => {}
            }
            if pause.is_zero() {
                backoff.reset();
            }
            pause = backoff.next_pause();
        }
    }

    /// Keeps what the status shows of a stop.
    fn record_stop(&self, stop: &Stop) {
        let is_mismatch = matches!(stop, Stop::Mismatch(_));
        self.counts
            .mismatches
            .fetch_add(is_mismatch.into(), Ordering::Relaxed);
        let mut health = self.health.lock();
        health.error = Some(stop.to_string());
        health.lacks_watch_cache = matches!(stop, Stop::NoWatchCache { .. });
    }

    /// Returns whether an outage has ended, after which all clients return.
    async fn wait_to_list(&self, pause: Duration) -> bool {
        let cluster = &*self.shared.cluster;
        cluster.report_feed_failure();
        let keeps_failing = pause >= FAILING_PAUSE && cluster.is_ready() && !cluster.is_starting();
        self.link
            .send_modify(|link| link.keeps_failing = keeps_failing);
        if !cluster.is_ready() {
            *self.load_progress.lock() = None;
        }
        let has_recovered = back_off(cluster, pause).await;
        if has_recovered {
            self.link
                .send_modify(|link| link.reconnecting_since = clock::now());
        }
        has_recovered
    }

    /// Publishes contents and keeps them current.
    async fn serve(&self, loaded: Loaded) -> Stop {
        let Loaded {
            contents,
            endpoint,
            version,
            definition,
        } = loaded;
        let barrier = Arc::new(Barrier::new(Arc::clone(&self.shared)));
        let data = FeedData {
            contents: Arc::clone(&contents),
            barrier: Arc::clone(&barrier),
        };
        self.backfill.reset();
        self.link.send_modify(|link| link.data = Some(data));
        let resumed = Notify::new();
        let is_namespaced = contents.codec.is_namespaced;
        let stop = tokio::select! {
            stop = follow::follow(self, &contents, endpoint, &barrier, &resumed) => stop,
            stop = self.maintain(&contents) => stop,
            why = barrier.run(self, &contents) => Stop::Mismatch(why),
            () = barrier.definition.until_changed(self, definition) => Stop::Redefined,
            () = self.until_watch_cache_is_off(&barrier, is_namespaced) => {
                Stop::NoWatchCache { is_namespaced }
            }
            stop = verify::verify_periodically(self, &contents) => stop,
            stop = verify::verify_after_resuming(self, &contents, version, &resumed) => stop,
            never = backfill::run(self, &contents) => match never {},
        };
        let sizes = contents.sizes();
        self.note_size(sizes.held_bytes, sizes.raw_bytes, 0, 0);
        if matches!(stop, Stop::Mismatch(_) | Stop::Redefined | Stop::Upgraded) {
            contents.mark_wrong();
            self.previous.lock().wrong = Some(WrongContents {
                last_revision: contents.revision(),
                found_at: clock::now(),
            });
        }
        let gap = match stop {
            // These contents were right, so the watch of an unchanged object can go on after the
            // next list.
            Stop::Source(SourceError::Expired) => Gap::after(&contents, &self.shared.budget).await,
            _ => None,
        };
        self.previous.lock().gap = gap;
        stop
    }

    async fn maintain(&self, contents: &Contents) -> Stop {
        loop {
            sleep_until(clock::next_second().into()).await;
            contents.tick(clock::now());
            self.previous
                .lock()
                .gap
                .take_if(|it| it.is_old(clock::now()));
            if contents.sizes().watchers > 0 {
                self.usage.note_read(clock::now());
            }
            let link = self.link.borrow().clone();
            if link.phase == Phase::Reconnecting
                && clock::since(link.since) > WATCH_GRACE
                && !link.serves_stale(self.shared.settings.load().stale_for)
            {
                contents.end_watches();
            }
            if let Err(no_room) = self.shared.make_room(self, None) {
                return no_room.into();
            }
        }
    }

    async fn wait_for_memory(&self, pause: Duration) {
        let limit = self.shared.budget.limit();
        let began = clock::now();
        while self.shared.budget.limit() == limit && clock::since(began) < UNUSABLE_RETRY {
            sleep(Duration::from_secs(1)).await;
            let is_due = clock::since(began) >= pause && self.usage.is_in_use(clock::now());
            if is_due && self.shared.has_room_for(self) {
                return;
            }
        }
    }

    /// Gives up the contents, if there are any.
    fn retire(&self, phase: Phase) {
        let mut data = None;
        self.link.send_modify(|link| {
            link.enter(phase);
            link.is_unreachable = false;
            data = link.data.take();
        });
        self.evicted.store(false, Ordering::Relaxed);
        let Some(FeedData { contents, .. }) = data else {
            return;
        };
        *self.load_progress.lock() = None;
        contents.retire(clock::now());
        self.backfill.note_progress();
        let mut link = self.link.subscribe();
        self.shared.runtime.spawn(async move {
            // Clients list again when their watches end, so the new contents should be there first.
            let relisted = link.wait_for(|it| it.phase != Phase::Reconnecting);
            drop(timeout(RECONNECT_GRACE, relisted).await);
            contents.end_watches();
            sleep(DRAIN_GRACE).await;
            contents.clear_ring();
        });
    }

    fn connected(&self, endpoint: &Arc<str>) {
        self.health.lock().error = None;
        self.link.send_modify(|link| {
            link.enter(Phase::Ready);
            link.is_unreachable = false;
            link.connection = Some(Connection {
                endpoint: Arc::clone(endpoint),
                since: clock::now(),
            });
        });
        self.backfill.note_progress();
    }

    pub(crate) fn was_connected_since(&self, time: Instant) -> bool {
        let link = self.link.borrow();
        link.connection.as_ref().is_some_and(|it| it.since >= time)
    }

    /// Has its watches checked again. Before its first connection, it has none.
    pub(crate) fn note_restart(&self, now: Instant) {
        if self.link.borrow().connection.is_some() {
            self.restarts.note(now);
        }
    }

    /// Returns when its next watch has begun.
    pub(crate) async fn reconnected(&self) {
        let mut link = self.link.subscribe();
        let current = link.borrow().connection.clone();
        drop(link.wait_for(|link| link.connection != current).await);
    }

    fn disconnected(&self, error: Option<&SourceError>) {
        self.health.lock().error = error.map(ToString::to_string);
        self.link
            .send_modify(|link| link.enter(Phase::Reconnecting));
    }

    fn set_unreachable(&self, is_unreachable: bool) {
        self.link.send_modify(|link| {
            link.is_unreachable = is_unreachable;
            if is_unreachable {
                link.reconnecting_since = clock::now();
            }
        });
    }

    pub(crate) fn status(&self) -> FeedStatus {
        let link = self.link.borrow().clone();
        let contents = link.contents();
        let barrier = link.barrier();
        let sizes = contents.map(|it| it.sizes()).unwrap_or_default();
        let lag = barrier.and_then(|it| it.lag());
        let lagging = lag.map(|it| it.since);
        let is_unproven = lag.is_some_and(|lag| lag.cause == LagCause::Unproven);
        let (state, behind_since) = match link.phase {
            Phase::Ready | Phase::Reconnecting if is_unproven => (FeedStatus::UNPROVEN, None),
            Phase::Ready if lagging.is_some() => ("lagging", lagging),
            Phase::Ready => (FeedStatus::READY, None),
            Phase::Reconnecting => ("reconnecting", lagging.or(Some(link.since))),
            Phase::Loading => ("loading", None),
            Phase::TooLarge => (FeedStatus::TOO_LARGE, None),
            Phase::Unavailable if self.health.lock().lacks_watch_cache => {
                (FeedStatus::UNPROVEN, None)
            }
            Phase::Unavailable => ("unavailable", None),
        };
        let reason = if self.is_releasing() {
            Reason::Draining
        } else {
            self.reason(clock::now())
        };
        let uses_metastore = barrier.is_some_and(|it| it.uses_metastore());
        let count = |it: &AtomicU64| it.load(Ordering::Relaxed);
        let error = self.health.lock().error.clone();
        FeedStatus {
            cluster: self.shared.cluster.name(),
            resource: self.key.name(),
            version: self.key.version.clone(),
            encoding: self.key.encoding.name().to_owned(),
            state: state.to_owned(),
            reason: reason.name().to_owned(),
            error: error.or_else(|| Some(lag?.cause.to_string())),
            endpoint: self.endpoint().map(|it| it.to_string()),
            objects: sizes.objects,
            object_bytes: sizes.raw_bytes,
            held_bytes: sizes.held_bytes,
            history_bytes: sizes.ring_held_bytes,
            compressed_bytes: sizes.compressed_bytes,
            resource_version: contents
                .map(|it| it.revision().to_string())
                .unwrap_or_default(),
            lag_seconds: behind_since.map_or(0, |it| clock::since(it).as_secs()),
            watchers: sizes.watchers,
            slow_watches_closed: count(&self.counts.overtaken),
            handovers: count(&self.counts.handovers),
            hits: count(&self.counts.hits),
            misses: count(&self.counts.misses),
            relists: count(&self.counts.relists),
            verifications: count(&self.counts.verifications),
            mismatches: count(&self.counts.mismatches),
            barrier: if uses_metastore { "metastore" } else { "probe" }.to_owned(),
        }
    }
}

/// The phase in which a feed waits for its next list.
fn phase_after(stop: &Stop, has_loaded: bool) -> Phase {
    match stop {
        Stop::TooLarge(_) => Phase::TooLarge,
        Stop::Source(
            SourceError::NotFound | SourceError::Forbidden | SourceError::Malformed(_),
        )
        | Stop::NoWatchCache { .. } => Phase::Unavailable,
        _ if has_loaded => Phase::Reconnecting,
        _ => Phase::Loading,
    }
}
