//! The barrier for any apiserver: a probe learns the current revision, and a bookmark proves that
//! the feed has every event up to it.
//!
//! A feed learns of progress only from events and bookmarks. On a quiet resource, a side watch with
//! a three-second timeout draws a bookmark after about one second. It goes to the apiserver that
//! answered the probe, whose own cache the probe has just brought up to date.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use sluice_core::runtime::clock;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, sleep_until, timeout};

use super::CHECK_TIMEOUT;
use crate::codec::{Event, Malformed};
use crate::contents::Contents;
use crate::feed::{Feed, SourceError};

/// The apiserver itself may wait three seconds for etcd.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
const PROBE_ATTEMPTS: usize = 2;

/// The apiserver sends a bookmark two seconds before a watch ends; shorter watches get none.
const SIDE_WATCH_SECONDS: u64 = 3;
const SIDE_WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// A side watch without a bookmark after this long may get none, so another starts beside it.
const SIDE_WATCH_OVERDUE: Duration = Duration::from_secs(2);

/// On a busy resource the next event arrives first, and no side watch is needed.
const SIDE_WATCH_DELAY: Duration = Duration::from_millis(20);

/// A cluster without writes since the last proof is expected to have none for this long.
const QUIET_FOR: Duration = Duration::from_secs(5);

/// The newest revision that somebody waits for.
#[derive(Clone)]
struct AwaitedRevision {
    revision: u64,
    endpoint: Arc<str>,
    until: Instant,
}

#[derive(Default)]
pub(super) struct Prober {
    /// For the waiters of the next probe. One that is already in flight is too early for them.
    next: Mutex<Option<watch::Sender<Option<u64>>>>,
    requested: Notify,
    target: Mutex<Option<AwaitedRevision>>,
    target_set: Notify,
    /// The last probe was answered with 403 or 404.
    is_refused: AtomicBool,
    /// When the last probe returned, if it found no write since the cache's revision.
    quiet_at: Mutex<Option<Instant>>,
}

impl Prober {
    /// A revision that was current after this call began.
    pub(super) async fn current_revision(&self) -> Option<u64> {
        let mut result = self.next.lock().get_or_insert_default().subscribe();
        self.requested.notify_one();
        *result.wait_for(Option::is_some).await.ok()?
    }

    /// As [`Prober::current_revision`], but it lets others gather for the probe for up to `probe_delay`.
    pub(super) async fn current_revision_within(&self, probe_delay: Duration) -> Option<u64> {
        if probe_delay.is_zero() {
            return self.current_revision().await;
        }
        let mut result = self.next.lock().get_or_insert_default().subscribe();
        if timeout(probe_delay, result.changed()).await.is_err() {
            let next = self.next.lock().as_ref().map(watch::Sender::subscribe);
            if next.is_some_and(|it| it.same_channel(&result)) {
                self.requested.notify_one();
            }
        }
        *result.wait_for(Option::is_some).await.ok()?
    }

    pub(super) fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed)
    }

    pub(super) fn is_quiet(&self) -> bool {
        self.quiet_at
            .lock()
            .is_some_and(|it| clock::since(it) < QUIET_FOR)
    }

    /// Sends probes one at a time. Returns if the store has gone back, as after a restore.
    pub(super) async fn send_probes(&self, feed: &Feed, contents: &Contents) -> Malformed {
        loop {
            self.requested.notified().await;
            let Some(waiters) = self.next.lock().take() else {
                continue;
            };
            let cached = contents.revision();
            let endpoints = feed.endpoints();
            for endpoint in endpoints.into_iter().take(PROBE_ATTEMPTS) {
                let source = feed.source(&endpoint);
                let probed = source
                    .current_revision(contents.codec.is_namespaced, PROBE_TIMEOUT)
                    .await;
                let is_refused =
                    matches!(probed, Err(SourceError::NotFound | SourceError::Forbidden));
                self.is_refused.store(is_refused, Ordering::Relaxed);
                *self.quiet_at.lock() = matches!(probed, Ok(it) if it == cached).then(clock::now);
                let Ok(revision) = probed else { continue };
                if revision < cached {
                    return Malformed::new(format!(
                        "the resource version went back from {cached} to {revision}"
                    ));
                }
                *self.target.lock() = Some(AwaitedRevision {
                    revision,
                    endpoint,
                    until: clock::now() + CHECK_TIMEOUT,
                });
                self.target_set.notify_one();
                waiters.send_replace(Some(revision));
                break;
            }
        }
    }

    fn unmet_target(&self, contents: &Contents) -> Option<AwaitedRevision> {
        let target = self.target.lock().clone();
        target.filter(|it| it.revision > contents.revision() && clock::now() < it.until)
    }

    /// Keeps a side watch open while somebody waits. One is enough: an apiserver sends all due
    /// bookmarks together, with its newest revision, so a later watch gets none sooner.
    pub(super) async fn draw_bookmarks(&self, feed: &Feed, contents: &Contents) -> Malformed {
        let next_start = async |earliest: Instant| {
            sleep_until(earliest.into()).await;
            loop {
                if let Some(target) = self.unmet_target(contents) {
                    return target.endpoint;
                }
                self.target_set.notified().await;
                sleep(SIDE_WATCH_DELAY).await;
            }
        };
        let mut running = FuturesUnordered::new();
        let mut started = clock::now();
        let mut pause = Duration::ZERO;
        loop {
            tokio::select! {
                endpoint = next_start(started + pause) => {
                    let watch = self.side_watch(feed, contents, endpoint);
                    running.push(timeout(CHECK_TIMEOUT, watch));
                    started = clock::now();
                    pause = SIDE_WATCH_OVERDUE;
                }
                Some(_) = running.next() => {
                    if running.is_empty() {
                        pause = SIDE_WATCH_INTERVAL;
                    }
                }
            }
        }
    }

    /// A bookmark proves that this stream has carried every event before it. Once the feed has the
    /// last of those, it is complete up to the bookmark.
    async fn side_watch(&self, feed: &Feed, contents: &Contents, endpoint: Arc<str>) -> Option<()> {
        let mut last = None;
        let source = feed.source(&endpoint);
        let mut events = source
            .watch(
                &contents.codec,
                contents.resume_revision(),
                SIDE_WATCH_SECONDS,
            )
            .await
            .ok()?;
        loop {
            match events.next().await.ok()?? {
                Event::Put(object) => last = Some((object, false)),
                Event::Deleted(object) => last = Some((object, true)),
                Event::Bookmark(revision) => {
                    // The revision alone does not show that a transaction is complete.
                    while let Some((object, is_deleted)) = &last
                        && !contents.has_applied(object, *is_deleted)
                    {
                        sleep(SIDE_WATCH_DELAY).await;
                    }
                    contents.advance(revision);
                    return Some(());
                }
            }
            self.unmet_target(contents)?;
        }
    }
}
