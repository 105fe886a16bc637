//! Produces the responses of one watch stream.
//!
//! ```text
//! request, tick or wakeup -> advance the due cursors -> outbox -> client
//! ```
//!
//! A watch becomes *due* when its [`Wakeup`] reports a change that may concern it, so streams sleep
//! through unrelated writes. The wakeup is re-armed before the cursor advances, so no change is
//! missed.
//!
//! Progress is sent only after the cursors have advanced. All events up to its revision are then
//! ahead of it in the outbox, so it is never early.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{Abortable, Aborted, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{Interval, MissedTickBehavior};
use tonic::{Status, Streaming};

use super::super::convert::key_range;
use super::super::errors;
use super::super::proto::etcdserverpb as pb;
use super::super::proto::etcdserverpb::watch_request::RequestUnion;
use super::super::shared::Shared;
use super::active::Active;
use super::progress_queue::ProgressQueue;
use crate::events::{Wakeup, Watch};
use crate::faults::{Fault, injected, now_and_then};
use crate::{Error, KeyRange, Revision};

/// The watch ID of responses that concern no watch, or the whole stream.
const NO_WATCH: i64 = -1;
/// Watches of one stream; an apiserver holds a few, a proxy in front of many some thousands.
const WATCHES_MAX: usize = 16 * 1024;
/// Responses built ahead of sending: enough small ones to fill a frame.
const OUTBOX_MAX: usize = 32;
/// Attempts to bring all cursors to the same revision, before yielding.
const PASSES_MAX: usize = 8;

/// Owns every watch of a stream and is polled for what to send next.
pub(crate) struct Sender {
    shared: Arc<Shared>,
    /// `None` once the client has closed its side.
    requests: Option<Streaming<pb::WatchRequest>>,
    watches: BTreeMap<i64, Active>,
    /// The pending wakeup of each watch. That of a cancelled watch is aborted.
    wakeups: FuturesUnordered<Abortable<WatchWakeup>>,
    /// Watches that may have new events.
    due: BTreeSet<i64>,
    next_id: i64,
    /// Where the next pass starts, so that busy watches do not starve others.
    next_pumped: i64,
    outbox: VecDeque<pb::WatchResponse>,
    progress_queue: Arc<ProgressQueue>,
    ticks: Interval,
    /// Whether a progress request is pending. Several count as one.
    is_progress_due: bool,
}

impl Sender {
    pub(crate) fn new(shared: Arc<Shared>, requests: Streaming<pb::WatchRequest>) -> Self {
        shared.counters.watch_streams.up();
        let ordinal = shared.counters.watch_streams_opened.next();
        let mut ticks = tokio::time::interval(jittered(shared.progress_interval, ordinal));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.reset();
        Sender {
            shared,
            requests: Some(requests),
            watches: BTreeMap::new(),
            wakeups: FuturesUnordered::new(),
            due: BTreeSet::new(),
            next_id: 0,
            next_pumped: 0,
            outbox: VecDeque::new(),
            progress_queue: Arc::new(ProgressQueue::default()),
            ticks,
            is_progress_due: false,
        }
    }

    /// The next response. `Err(None)` ends the stream without a status, `Err(Some)` with one.
    pub(crate) async fn next(&mut self) -> Result<pb::WatchResponse, Option<Status>> {
        loop {
            if let Some(response) = self.outbox.pop_front() {
                return Ok(response);
            }
            if self.shared.stopping.is_cancelled() {
                return Err(Some(errors::stopped()));
            }
            self.take_requests().await?;
            // This takes only the wakeups that are ready, and never waits.
            while let Some(Some(woken)) = self.wakeups.next().now_or_never() {
                self.woken(woken)?;
            }
            self.pump()?;
            self.send_pushed_progress()?;
            self.send_stream_progress()?;
            if !self.outbox.is_empty() {
                continue;
            }
            if self.due.is_empty() && !self.is_progress_due {
                self.wait().await?;
            } else {
                // A cursor advances a bounded amount at a time, so yield and continue.
                tokio::task::yield_now().await;
            }
        }
    }

    /// Handles a watch's wakeup.
    fn woken(&mut self, woken: Result<i64, Aborted>) -> Result<(), Option<Status>> {
        let Ok(id) = woken else { return Ok(()) };
        if self.shared.store.failure().is_some() {
            return Err(Some(errors::stopped()));
        }
        self.listen(id);
        Ok(())
    }

    /// Re-arms a watch's wakeup and then marks it due. In this order, no change is missed.
    fn listen(&mut self, id: i64) {
        if let Some(active) = self.watches.get_mut(&id) {
            let (wakeup, handle) = abortable(WatchWakeup {
                id,
                wakeup: active.watcher.wakeup(),
            });
            active.wakeup = Some(handle);
            self.wakeups.push(wakeup);
            self.due.insert(id);
        }
    }

    /// Handles the requests that have arrived, so that a flood of events cannot delay a cancel.
    async fn take_requests(&mut self) -> Result<(), Option<Status>> {
        while self.outbox.len() < OUTBOX_MAX {
            let Some(requests) = &mut self.requests else {
                return Ok(());
            };
            match requests.message().now_or_never() {
                None => return Ok(()),
                Some(request) => self.requested(request).await?,
            }
        }
        Ok(())
    }

    /// Waits until there may be something to send.
    async fn wait(&mut self) -> Result<(), Option<Status>> {
        // A finished request stream must not be polled again.
        let asked = async {
            match &mut self.requests {
                Some(requests) => requests.message().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            // First, so that traffic cannot delay a drain.
            () = self.shared.stopping.cancelled() => Err(Some(errors::stopped())),
            // Handle cancels and new watches before more events.
            request = asked => self.requested(request).await,
            // These two only return to the main loop.
            () = self.progress_queue.waited() => Ok(()),
            Some(woken) = self.wakeups.next(), if !self.wakeups.is_empty() => self.woken(woken),
            // Last, because events make a periodic notification unnecessary.
            _ = self.ticks.tick() => self.tick(),
        }
    }

    async fn requested(
        &mut self,
        request: Result<Option<pb::WatchRequest>, Status>,
    ) -> Result<(), Option<Status>> {
        match request.map_err(Some)? {
            None => self.requests = None,
            Some(request) => match request.request_union {
                Some(RequestUnion::CreateRequest(create)) => {
                    // A replica must catch up first, because a watch without a start revision
                    // begins after the current one.
                    self.shared.barrier(false).await.map_err(Some)?;
                    self.create(create);
                }
                Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id),
                Some(RequestUnion::ProgressRequest(_)) => {
                    self.shared.progress_pushes.begin();
                    self.is_progress_due = !self.watches.is_empty();
                    if injected(Fault::ProgressAhead) {
                        let revision = self.shared.store.revision();
                        self.outbox
                            .push_back(self.empty_response(NO_WATCH, revision));
                    }
                }
                // etcd also ignores unknown requests.
                None => {}
            },
        }
        Ok(())
    }

    fn create(&mut self, mut request: pb::WatchCreateRequest) {
        if request.key.is_empty() {
            request.key = bytes::Bytes::from_static(&[0]);
        }
        // The client expects every event after the revision in the response, so start there.
        let current = self.shared.store.revision();
        let range = key_range(&request.key, &request.range_end);
        let id = match self.admit(&request, &range) {
            Ok(id) => id,
            Err(reason) => return self.refuse(current, reason),
        };
        let begun = self.shared.store.watch(Watch {
            range: range.clone(),
            start: Some(Revision::from_wire(request.start_revision).unwrap_or(current.next())),
            want_previous: request.prev_kv,
        });
        let created = pb::WatchResponse {
            created: true,
            ..self.empty_response(id, current)
        };
        match begun {
            Ok(watcher) => {
                let mut active = Active::new(watcher, &request);
                if active.wants_progress {
                    active.push_key =
                        self.shared
                            .progress_pushes
                            .enter(&range, id, &self.progress_queue);
                }
                self.watches.insert(id, active);
                self.listen(id);
                self.shared.counters.watchers.up();
                self.outbox.push_back(created);
            }
            Err(Error::Compacted { compacted, .. }) => {
                self.outbox.push_back(created);
                self.send_compacted(id, compacted);
            }
            Err(error) => self.refuse(current, errors::status(&error).message()),
        }
    }

    /// Validates a new watch, and returns its ID.
    fn admit(
        &mut self,
        request: &pb::WatchCreateRequest,
        range: &KeyRange,
    ) -> Result<i64, &'static str> {
        if request.start_revision < 0 {
            return Err(errors::COMPACTED);
        }
        if matches!(range, KeyRange::Between(start, end) if start >= end) {
            return Err(errors::WATCH_RANGE_EMPTY);
        }
        if self.watches.len() >= WATCHES_MAX {
            return Err(errors::WATCHES_TOO_MANY);
        }
        // A client may choose the ID. Zero leaves the choice to the server.
        if request.watch_id != 0 {
            let is_taken = self.watches.contains_key(&request.watch_id);
            return if is_taken {
                Err(errors::WATCH_ID_TAKEN)
            } else {
                Ok(request.watch_id)
            };
        }
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok(self.next_id - 1)
    }

    fn refuse(&mut self, current: Revision, reason: &str) {
        self.outbox.push_back(pb::WatchResponse {
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..self.empty_response(NO_WATCH, current)
        });
    }

    /// Cancels a watch on request. The client library expects an empty reason for that.
    fn cancel(&mut self, id: i64) {
        if self.forget(id) {
            let current = self.shared.store.revision();
            self.outbox.push_back(pb::WatchResponse {
                canceled: true,
                ..self.empty_response(id, current)
            });
        }
    }

    fn forget(&mut self, id: i64) -> bool {
        let Some(active) = self.watches.remove(&id) else {
            return false;
        };
        if let Some(key) = &active.push_key {
            self.shared
                .progress_pushes
                .leave(key, id, &self.progress_queue);
        }
        if let Some(wakeup) = &active.wakeup {
            wakeup.abort();
        }
        self.due.remove(&id);
        self.shared.counters.watchers.down();
        true
    }

    /// Advances each due watch by one batch, until the outbox is full.
    fn pump(&mut self) -> Result<(), Option<Status>> {
        let from = self.next_pumped;
        let later = self.due.range(from..);
        let ids: Vec<i64> = later.chain(self.due.range(..from)).copied().collect();
        for id in ids {
            if self.outbox.len() >= OUTBOX_MAX {
                if injected(Fault::SlowStreamLoses) {
                    let _lost = self.watches.get_mut(&id).map(|one| one.watcher.poll_now());
                }
                self.next_pumped = id;
                break;
            }
            self.advance(id)?;
        }
        Ok(())
    }

    /// Advances one watch and queues its responses. It stays due until it finds nothing.
    fn advance(&mut self, id: i64) -> Result<(), Option<Status>> {
        let Some(active) = self.watches.get_mut(&id) else {
            return Ok(());
        };
        match active.watcher.poll_now() {
            Ok(None) => {
                self.due.remove(&id);
            }
            Ok(Some(batch)) => {
                self.due.insert(id);
                self.shared.counters.events.add(batch.events.len());
                let shared = &self.shared;
                let responses = active.responses(id, batch, |through| shared.header(through));
                if now_and_then(Fault::EventsTwice) {
                    self.outbox.extend(responses.clone());
                }
                self.outbox.extend(responses);
            }
            Err(Error::Compacted { compacted, .. }) => {
                self.forget(id);
                self.send_compacted(id, compacted);
            }
            Err(error) => return Err(Some(errors::status(&error))),
        }
        Ok(())
    }

    fn send_compacted(&mut self, id: i64, compact_revision: Revision) {
        let current = self.shared.store.revision();
        self.outbox.push_back(pb::WatchResponse {
            canceled: true,
            compact_revision: compact_revision.to_wire(),
            ..self.empty_response(id, current)
        });
    }

    /// Responds to a progress request, at a revision that every watch has reached. As in etcd,
    /// there is no response without a watch, or with one that starts in the future. A lagging watch
    /// delays it.
    fn send_stream_progress(&mut self) -> Result<(), Option<Status>> {
        if !self.is_progress_due {
            return Ok(());
        }
        let mut target = self.shared.store.revision();
        if self
            .watches
            .values()
            .any(|one| !one.may_report_progress(target))
        {
            self.is_progress_due = false;
            return Ok(());
        }
        // Writes continue while the cursors move, so each pass advances those that fell behind.
        for _ in 0..PASSES_MAX {
            let positions = || self.watches.values().map(|one| one.watcher.through());
            let Some(newest) = positions().max() else {
                self.is_progress_due = false;
                return Ok(());
            };
            target = target.max(newest);
            if positions().all(|position| position == target) {
                self.is_progress_due = false;
                self.outbox.push_back(self.empty_response(NO_WATCH, target));
                return Ok(());
            }
            let behind = self
                .watches
                .iter()
                .filter(|(_, one)| one.watcher.through() < target);
            let behind: Vec<i64> = behind.map(|(id, _)| *id).collect();
            for id in behind {
                if self.outbox.len() >= OUTBOX_MAX {
                    return Ok(());
                }
                self.advance(id)?;
            }
        }
        // The request stays pending, so `next` tries again.
        Ok(())
    }

    /// Sends the queued progress notifications, each after its watch's events.
    fn send_pushed_progress(&mut self) -> Result<(), Option<Status>> {
        for id in self.progress_queue.take() {
            self.advance(id)?;
            if self.due.contains(&id) {
                // The watch may have more events, which must go first.
                self.progress_queue.add(id);
            } else {
                self.send_watch_progress(id);
            }
        }
        Ok(())
    }

    /// Sends the periodic progress notification to watches that were idle since the last tick.
    fn tick(&mut self) -> Result<(), Option<Status>> {
        let status = self.shared.store.replica_status();
        if status.is_some_and(|status| status.isolated.is_some()) {
            // The client resumes on another replica. "no leader" would make kube-apiserver relist.
            return Err(Some(errors::stopped()));
        }
        let ids: Vec<i64> = self.watches.keys().copied().collect();
        for id in ids {
            let Some(active) = self.watches.get_mut(&id) else {
                continue;
            };
            if std::mem::replace(&mut active.is_quiet, true) && active.wants_progress {
                self.advance(id)?;
                if !self.due.contains(&id) {
                    self.send_watch_progress(id);
                }
            }
        }
        Ok(())
    }

    /// Sends progress to one watch, if it asked for that and has started.
    fn send_watch_progress(&mut self, id: i64) {
        let Some(active) = self.watches.get(&id) else {
            return;
        };
        let through = active.watcher.through();
        if active.wants_progress && active.may_report_progress(through) {
            self.outbox.push_back(self.empty_response(id, through));
        }
    }

    fn empty_response(&self, id: i64, revision: Revision) -> pb::WatchResponse {
        let header = self.shared.header(revision);
        pb::WatchResponse {
            header,
            watch_id: id,
            ..Default::default()
        }
    }
}

/// A watch's wakeup, which resolves to its ID.
struct WatchWakeup {
    id: i64,
    wakeup: Wakeup,
}

impl Future for WatchWakeup {
    type Output = i64;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<i64> {
        let id = self.id;
        Pin::new(&mut self.wakeup).poll(cx).map(|()| id)
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        let ids: Vec<i64> = self.watches.keys().copied().collect();
        for id in ids {
            self.forget(id);
        }
        self.shared.counters.watch_streams.down();
    }
}

/// Lengthens the interval by up to 10 %, so that streams opened together do not tick together.
/// Multiplying the ordinal by the golden ratio spreads them evenly without randomness.
fn jittered(interval: Duration, ordinal: u64) -> Duration {
    // The top 16 bits are the fractional part of that product, in units of 1/65,536.
    let spread = ordinal.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48;
    interval + interval.mul_f64(spread as f64 / f64::from(1_u32 << 16) / 10.0)
}
