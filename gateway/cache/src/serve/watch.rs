//! The body of a watch: the initial objects, then events from the ring, with bookmarks.
//!
//! It ends cleanly only where its client can resume from the last version that it saw: after all
//! initial events, between two revisions, and while the contents are right. Anywhere else it ends
//! with a 410, and the client lists again.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame};
use sluice_core::body::BodyError;
use sluice_core::context::{Cancellation, RequestContext};
use sluice_core::runtime::clock;
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tokio_util::task::AbortOnDropHandle;

use super::FRAME_BYTES;
use super::schedule;
use crate::contents::{Contents, RevisionRange, Snapshot, Unsent, WatchStart, Watcher, client_id};
use crate::feed::Feed;
use crate::read::WatchOptions;
use crate::recheck::{WatchAccess, WatchCaller};
use crate::selector::Selector;

/// The apiserver's value.
const DEFAULT_TIMEOUT_MIN_SECONDS: u64 = 1800;

/// client-go lists again if a watch ends within its first second, or its first after a list.
const DURATION_MIN: Duration = Duration::from_millis(1500);

/// The message of the 410 for clients that may hold wrong objects.
pub(super) const REBUILT: &str = "the gateway's watch cache was rebuilt; list again";
/// The message of the 410 for clients that may have missed events.
pub(super) const EXPIRED: &str = "too old resource version: no apiserver has the events after it";
const INTERRUPTED: &str = "the gateway's watch cache stopped within a transaction; list again";
const TOO_SLOW: &str = "the watch was read too slowly; list again";

type Polled = Poll<Option<Result<Frame<Bytes>, BodyError>>>;

/// What a client watches, from where, and who the client is.
#[derive(Clone, Copy)]
pub(super) struct WatchRequest<'a> {
    pub(super) selector: &'a Arc<Selector>,
    pub(super) options: WatchOptions,
    pub(super) start: WatchStart,
    pub(super) context: &'a RequestContext,
    pub(super) caller: Option<&'a Arc<dyn WatchCaller>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Open,
    /// Its time is up, and it only completes the revision that it has begun to send.
    Closing,
    Closed,
}

/// The first part of a streaming list.
struct Initial {
    items: Arc<Unsent>,
    /// The revision for the closing bookmark, if the client allows bookmarks.
    bookmark: Option<u64>,
    /// It will be compressed, and is large enough for blocks that are worth keeping.
    shares_blocks: bool,
}

pub(super) struct WatchBody {
    feed: Arc<Feed>,
    contents: Arc<Contents>,
    watcher: Arc<Watcher>,
    initial: Option<Box<Initial>>,
    stage: Stage,
    after: u64,
    /// No bookmark may be older than this.
    newest_sent: u64,
    /// When its connection was accepted.
    connected: Instant,
    deadline: Instant,
    /// `None` if no more are due.
    next_bookmark: Option<Instant>,
    /// The earliest time for an end that the client has not asked for.
    end_allowed: Instant,
    timer: Pin<Box<Sleep>>,
    /// Taken once the gateway has asked the watch to end.
    ending: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    cancellation: Option<Arc<Cancellation>>,
    access: Arc<WatchAccess>,
    /// The check for which a change waits. It is a task, because it can hold a permit for a review,
    /// and a body that nobody reads is not polled.
    checking: Option<AbortOnDropHandle<()>>,
}

impl WatchBody {
    /// `None` if the ring no longer has the events that the watch starts with.
    pub(super) async fn new(
        feed: &Arc<Feed>,
        contents: &Arc<Contents>,
        request: WatchRequest<'_>,
        is_compressed: bool,
    ) -> Option<Self> {
        let (mut body, snapshot) = Self::open(feed, contents, request, Instant::now())?;
        if let Some(snapshot) = snapshot {
            let bookmark = request.options.sends_bookmarks.then_some(snapshot.revision);
            let position = snapshot.position;
            let codec = contents.codec_for(request.selector);
            let page = snapshot.page(codec, request.selector, None).await;
            let responses = &feed.shared.responses;
            let deadline = Some(body.deadline.into_std());
            let is_one_frame = page.bytes <= FRAME_BYTES / 4;
            let items = responses.add(contents, position, page.items, deadline, is_one_frame);
            body.initial = Some(Box::new(Initial {
                items,
                bookmark,
                shares_blocks: is_compressed && page.bytes > 2 * FRAME_BYTES,
            }));
        }
        Some(body)
    }

    /// A watch without its initial events. It was authorized at `began`, and its timeout counts
    /// from then.
    pub(super) fn open(
        feed: &Arc<Feed>,
        contents: &Arc<Contents>,
        request: WatchRequest<'_>,
        began: Instant,
    ) -> Option<(Self, Option<Snapshot>)> {
        let WatchRequest {
            selector,
            options,
            start,
            context,
            caller,
        } = request;
        let (watcher, snapshot) = contents.watch(Arc::clone(selector), start)?;
        watcher.set_client(client_id(&context.user.name));
        watcher.set_connection(Arc::as_ptr(&context.connection).addr());
        let access = WatchAccess::new(feed, selector, caller, began.into_std());
        watcher.access.get_or_init(|| Arc::clone(&access));
        let after = options.after.unwrap_or(0);
        let now = Instant::now();
        // Request ids are consecutive, which spreads the ends of watches that start together.
        let spread =
            u64::try_from(context.id.0 % u128::from(DEFAULT_TIMEOUT_MIN_SECONDS)).unwrap_or(0);
        let default_timeout = Duration::from_secs(DEFAULT_TIMEOUT_MIN_SECONDS + spread);
        let deadline = schedule::deadline(began, options.timeout.unwrap_or(default_timeout));
        let mut body = WatchBody {
            feed: Arc::clone(feed),
            contents: Arc::clone(contents),
            watcher,
            initial: None,
            stage: Stage::Open,
            after,
            newest_sent: after,
            connected: context.connection.accepted.into(),
            deadline,
            next_bookmark: None,
            end_allowed: now + DURATION_MIN,
            timer: Box::pin(sleep_until(deadline)),
            ending: Some(Box::pin(context.close_token().cancelled_owned())),
            cancellation: context.cancellation.clone(),
            access,
            checking: None,
        };
        if options.sends_bookmarks {
            body.schedule_bookmark(now);
        }
        body.reset_timer();
        Some((body, snapshot))
    }

    /// Records a revision that its client got from an apiserver.
    pub(super) fn note_sent(&mut self, revision: u64) {
        self.newest_sent = self.newest_sent.max(revision);
    }

    /// Moves to the contents that the feed has listed after a gap. Returns whether it missed
    /// nothing, or `None` if that is for the client's next request to find out.
    fn cross_gap(&mut self) -> Option<bool> {
        let old = &self.contents;
        let selector = &self.watcher.selector;
        let seen = old.revision();
        let new = self.feed.current()?;
        let gap = self
            .feed
            .gap_after(self.newest_sent.max(self.watcher.seen))?;
        if gap.start() != seen || Arc::ptr_eq(old, &new) || old.may_lack_events(&self.watcher) {
            return None;
        }
        let Some(revision) = gap.cross(&new, selector, seen) else {
            return Some(false);
        };
        let (watcher, _) = new.watch(Arc::clone(selector), WatchStart::Above(revision))?;
        watcher.set_client(self.watcher.client());
        watcher.set_connection(self.watcher.connection());
        watcher.access.get_or_init(|| Arc::clone(&self.access));
        old.unwatch(&self.watcher);
        self.contents = new;
        self.watcher = watcher;
        Some(true)
    }

    fn schedule_bookmark(&mut self, now: Instant) {
        self.next_bookmark = schedule::next_bookmark(self.connected, self.deadline, now);
    }

    fn reset_timer(&mut self) {
        let next = self
            .next_bookmark
            .map_or(self.deadline, |it| it.min(self.deadline));
        self.timer.as_mut().reset(next);
    }

    /// Ends the watch with a last bookmark, at the earliest time that does not make its client list
    /// again.
    fn end_early(&mut self) {
        if self.ending.take().is_some() {
            self.deadline = self.deadline.min(self.end_allowed.max(Instant::now()));
            self.next_bookmark = self.next_bookmark.map(|_| self.deadline);
            self.reset_timer();
        }
    }

    /// The next initial events, if they have a shared block.
    fn next_block(&self) -> Option<Bytes> {
        let initial = self.initial.as_ref().filter(|list| list.shares_blocks)?;
        let codec = self.contents.codec_for(&self.watcher.selector);
        let blocks = &self.contents.blocks;
        initial.items.with(|items| {
            (!items.is_empty()).then(|| blocks.next_events(codec, items, clock::now()))
        })?
    }

    /// `None` if the cache has taken the remaining objects away.
    fn write_initial(&mut self, initial: Box<Initial>, out: &mut Vec<u8>) -> Option<()> {
        let codec = self.contents.codec_for(&self.watcher.selector);
        let is_complete = initial.items.with(|items| {
            items.take_while(|object| {
                // Growing step by step would copy each frame of a large list once more.
                if out.len() >= FRAME_BYTES / 16 {
                    out.reserve_exact(FRAME_BYTES.saturating_sub(out.len()));
                }
                codec.write_event(out, "ADDED", &object.stored.read());
                out.len() + object.stored.len() + 512 <= FRAME_BYTES
            });
            items.is_empty()
        })?;
        if !is_complete {
            self.initial = Some(initial);
        } else if let Some(revision) = initial.bookmark {
            codec.write_bookmark(out, revision, true);
            self.end_allowed = Instant::now() + DURATION_MIN;
        }
        Some(())
    }

    fn expire(&mut self, message: &str) -> Polled {
        self.stage = Stage::Closed;
        self.initial = None;
        let event = self.contents.codec.expired_event(message);
        Poll::Ready(Some(Ok(Frame::data(event.into()))))
    }

    /// Whether the watch may get the changes that are pending.
    fn poll_allowed(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        loop {
            let is_allowed = self.access.may_get_changes(&self.feed);
            if is_allowed || self.access.is_lost() {
                self.checking = None;
                return Poll::Ready(is_allowed);
            }
            let checking = self.checking.get_or_insert_with(|| {
                let seen = self.watcher.sent().max(self.watcher.seen).max(self.after);
                let access = Arc::clone(&self.access);
                let check = access.check_before_change(Arc::clone(&self.feed), seen);
                AbortOnDropHandle::new(tokio::spawn(check))
            });
            let result = ready!(Pin::new(checking).poll(cx));
            self.checking = None;
            if result.is_err() {
                return Poll::Ready(false);
            }
        }
    }

    fn poll_events(&mut self, cx: &Context<'_>, through: u64) -> Polled {
        let revisions = RevisionRange {
            after: self.after,
            through,
        };
        match self
            .contents
            .next_events(&self.watcher, revisions, FRAME_BYTES / 2)
        {
            Ok(events) if events.is_empty() => {
                // Nothing has matched so far. Other tasks run before the scan goes on.
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            Ok(events) => Poll::Ready(Some(Ok(Frame::data(events)))),
            Err(_overtaken) => {
                self.feed.counts.overtaken.fetch_add(1, Ordering::Relaxed);
                if self.watcher.is_inside_transaction() {
                    self.expire(TOO_SLOW)
                } else {
                    Poll::Ready(None)
                }
            }
        }
    }

    /// Ends the watch between two revisions. A client that resumes from the middle of a transaction
    /// would miss its remaining events.
    fn poll_closing(&mut self, cx: &mut Context<'_>) -> Polled {
        while !self.watcher.is_inside_transaction() {
            let now = Instant::now().into_std();
            let Some(until) = self.contents.hold_until(&self.watcher, now) else {
                // A feed that has lost its watch may lack the rest of the transaction.
                let is_fed = self.feed.is_ready() && !self.contents.retired.is_cancelled();
                if !is_fed && self.contents.may_lack_events(&self.watcher) {
                    return self.expire(INTERRUPTED);
                }
                return Poll::Ready(None);
            };
            self.timer.as_mut().reset(until.into());
            ready!(self.timer.as_mut().poll(cx));
        }
        self.poll_events(cx, self.watcher.sent())
    }

    /// Writes a bookmark if one is due. Returns false when the watch has reached its end.
    fn on_timer(&mut self, out: &mut Vec<u8>) -> bool {
        let now = Instant::now();
        if self.next_bookmark.is_none_or(|due| due > now) {
            return now < self.deadline;
        }
        // A bookmark would suggest that a disconnected cache is current.
        let revision = self.contents.bookmark_for(&self.watcher);
        if let Some(revision) =
            revision.filter(|it| *it >= self.newest_sent && self.feed.is_ready())
        {
            let codec = self.contents.codec_for(&self.watcher.selector);
            codec.write_bookmark(out, revision, false);
        }
        self.schedule_bookmark(now);
        self.reset_timer();
        true
    }
}

impl HttpBody for WatchBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let this = self.get_mut();
        if this.stage == Stage::Closed
            || this.cancellation.as_ref().is_some_and(|it| it.is_revoked())
        {
            return Poll::Ready(None);
        }
        if let Some(events) = this.next_block() {
            return Poll::Ready(Some(Ok(Frame::data(events))));
        }
        let mut out = Vec::new();
        while out.is_empty() {
            if let Some(initial) = this.initial.take() {
                if this.write_initial(initial, &mut out).is_none() {
                    return this.expire(TOO_SLOW);
                }
                continue;
            }
            // The waker is registered before the checks below, so that no change between them is
            // missed.
            this.watcher.waker.register(cx.waker());
            let is_asked = this
                .ending
                .as_mut()
                .is_some_and(|it| it.as_mut().poll(cx).is_ready());
            if this.contents.is_wrong() {
                // Unless the watch must end now, its 410 waits for the new contents, from which its
                // client will list.
                if !is_asked && !this.watcher.must_end() {
                    ready!(this.timer.as_mut().poll(cx));
                }
                return this.expire(REBUILT);
            }
            if this.stage == Stage::Closing {
                return this.poll_closing(cx);
            }
            if is_asked || this.access.is_lost() {
                this.end_early();
            } else if this.ending.is_some() && this.watcher.must_end() && this.watcher.is_idle() {
                match this.cross_gap() {
                    Some(true) => continue,
                    Some(false) => return this.expire(EXPIRED),
                    None => this.end_early(),
                }
            }
            if this.timer.as_mut().poll(cx).is_ready() {
                if !this.on_timer(&mut out) {
                    this.stage = Stage::Closing;
                }
                continue;
            }
            if this.watcher.is_idle() {
                return Poll::Pending;
            }
            if ready!(this.poll_allowed(cx)) {
                return this.poll_events(cx, u64::MAX);
            }
            // The client resumes from before the change, and gets an apiserver's decision.
            this.end_early();
            ready!(this.timer.as_mut().poll(cx));
        }
        Poll::Ready(Some(Ok(Frame::data(out.into()))))
    }
}

impl Drop for WatchBody {
    fn drop(&mut self) {
        self.contents.unwatch(&self.watcher);
    }
}
