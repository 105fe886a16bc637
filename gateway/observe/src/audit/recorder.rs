//! The bounded hand-over from requests to the writer thread.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use sluice_core::identity::UserInfo;
use sluice_core::priority::{is_essential, is_health_check};
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_core::runtime::log_limit::LogRateLimit;
use sluice_core::status::{Refusal, Stage};

use super::backlog::{self, Backlog, Charge};
use super::event::{AdminChange, Event, EventStage};
use super::losses::{Loss, Losses};
use super::pending::{Pending, StreamMeter};
use super::stored::{LastWrites, StoredMeter};

const WRITER_IS_BEHIND: &str = "the writer cannot keep up";

/// The bytes per second allowed for events without a user, which is about a hundred failed logins.
const UNAUTHENTICATED_BYTES_MAX: u64 = 64 << 10;

/// The size of an event without its strings.
const EVENT_BYTES: usize = 512;

/// How long the writer collects events after the first. Waking it for each request would cost more
/// than writing the line. A killed process loses the events of this period.
const GATHER: Duration = Duration::from_millis(100);

/// The batch size at which the writer stops collecting. Requests on the same core wait while a
/// batch is written, and batches of 512 raised their 99th percentile.
const GATHERED_MAX: usize = 128;

/// Where events go. Called from one thread only.
pub trait Sink: Send {
    /// Takes a finished request, or the start of a lasting response.
    fn event(&mut self, event: &Event);
    /// Whether it uses [`Event::response`], which takes work to collect.
    fn wants_responses(&self) -> bool {
        false
    }
    /// Takes a change by an operator.
    fn admin(&mut self, change: &AdminChange);
    /// Writes out buffered events, so that readers see them.
    fn flush(&mut self);
    /// The number of events that it has lost since the last call.
    fn take_lost(&mut self) -> u64 {
        0
    }
    /// Why its last write failed, if it did. It has logged that itself.
    fn failure(&self) -> Option<String> {
        None
    }
}

enum Message {
    Event(Box<Event>),
    Admin(Box<AdminChange>),
    Flush(SyncSender<()>),
}

/// A handle to the writer; cheap to clone.
#[derive(Clone)]
pub struct Recorder {
    shared: Arc<Shared>,
    /// Closes the queue when the last handle is dropped.
    _open: Arc<Open>,
    blocks: bool,
    has_sinks: bool,
    wants_responses: bool,
}

/// The state that the handles share with the writer.
struct Shared {
    unauthenticated: LogRateLimit,
    queue: Mutex<Queue>,
    /// Wakes the writer when the queue is no longer empty, and when it must stop collecting.
    wakeup: Condvar,
    dropped: AtomicU64,
    /// See [`Recorder::last_loss`].
    last_loss: Mutex<Option<Instant>>,
    losses: Losses,
    /// The losses to the limit on unauthenticated clients.
    unauthenticated_losses: Losses,
    backlog: Backlog,
    /// Whether a sink lost events of the last batch.
    is_failing: AtomicBool,
    /// See [`Sink::failure`].
    failure: Mutex<Option<String>>,
    last_writes: LastWrites,
    /// Counts for the profiles that no event carries.
    unreported: OnceLock<Arc<Pending>>,
    next: OnceLock<Recorder>,
}

/// A message, and the part of the backlog that is released once it is written.
struct Queued {
    message: Message,
    charge: Charge,
}

#[derive(Default)]
struct Queue {
    messages: Vec<Queued>,
    is_hurried: bool,
    is_closed: bool,
}

struct Open(Arc<Shared>);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.queue.lock().is_closed = true;
        self.0.wakeup.notify_one();
    }
}

impl Recorder {
    /// Whether requests are refused while events cannot be written.
    #[must_use]
    pub fn blocking(self, blocks: bool) -> Self {
        Recorder { blocks, ..self }
    }

    /// Passes everything on to `next`, whose sinks can then hang without stopping these. Call it once.
    #[must_use]
    pub fn followed_by(mut self, next: Recorder) -> Self {
        self.has_sinks |= next.has_sinks;
        self.wants_responses |= next.wants_responses;
        self.shared.next.get_or_init(|| next);
        self
    }

    /// In blocking mode, rejects a request whose event would be lost. These rejections have events
    /// too, and writing those shows when the disk has recovered.
    /// Writes and essential requests pass for longer than reads.
    ///
    /// # Errors
    /// The 503 to respond with.
    pub fn admit(
        &self,
        info: &RequestInfo,
        user: &UserInfo,
        impersonator: Option<&UserInfo>,
    ) -> Result<(), Refusal> {
        match self.admit_below(backlog::REFUSE_READS) {
            Err(_) if backlog::is_write(info) || is_essential(info, user, impersonator) => {
                self.admit_below(backlog::REFUSE_ALL)
            }
            result => result,
        }
    }

    fn admit_below(&self, limit: usize) -> Result<(), Refusal> {
        let own = &self.shared.backlog;
        let next = self.shared.next.get();
        // The events of served requests in this queue will need capacity in the next queue too.
        let later = || next.map_or(0, |next| next.shared.backlog.bytes() + own.served_bytes());
        let is_behind = || own.bytes().max(later()) >= limit;
        if self.blocks && (self.shared.is_failing.load(Ordering::Relaxed) || is_behind()) {
            let text = "the audit log cannot be written, and `audit.onFailure` is `block`";
            return Err(Refusal::unavailable(Stage::Audit, text));
        }
        next.map_or(Ok(()), |next| next.admit_below(limit))
    }

    /// Hands over a finished request; never waits.
    pub fn event(&self, event: impl Into<Box<Event>>) {
        if let Err(why) = self.enqueue(event.into()) {
            self.shared.lose(1, why);
        }
    }

    /// Hands over a copy of `event` as the start of a lasting response, and notes in `event` whether
    /// the queue took it.
    pub fn started(&self, event: &mut Event) {
        let mut start = Box::new(event.clone());
        start.stage = EventStage::Started;
        start.took = start.time_to_headers;
        start.is_open = true;
        let queued = self.enqueue(start);
        event.is_open = queued.is_ok();
        if let Err(why) = queued {
            self.shared.lose(1, why);
        }
    }

    pub(crate) fn report_to(&self, pending: &Arc<Pending>) {
        self.shared.unreported.get_or_init(|| Arc::clone(pending));
    }

    /// The meter for a watch or log that has started, if any profiles want its bytes.
    pub fn meter_stream(&self, event: &mut Event) -> Option<StreamMeter> {
        let meter = StreamMeter::new(self.shared.unreported.get()?, event)?;
        event.is_metered = true;
        Some(meter)
    }

    /// The bytes that a write has stored, once its response has ended.
    #[must_use]
    pub fn stored_bytes(&self, meter: StoredMeter, event: &Event, is_whole: bool) -> u64 {
        let request_bytes = event.content_bytes;
        let last = &self.shared.last_writes;
        event
            .info
            .as_ref()
            .map_or(0, |info| meter.finish(info, request_bytes, is_whole, last))
    }

    /// Whether a sink uses [`Event::response`].
    #[must_use]
    pub fn wants_responses(&self) -> bool {
        self.wants_responses
    }

    fn enqueue(&self, event: Box<Event>) -> Result<(), &'static str> {
        if !self.has_sinks {
            return Ok(());
        }
        if event.user.is_none() && !self.shared.unauthenticated.take(size(&event) as u64) {
            if let Some(pending) = self.shared.unreported.get()
                && event.failed_authentication()
            {
                pending.add_failed_authentication();
            }
            self.shared.unauthenticated_losses.add(1, clock::wall());
            return Err("too many unauthenticated requests");
        }
        // A lost end would leave a watch open in the profiles for ever. There is at most one such
        // event for each start that the queue accepted.
        self.push(event, true)
    }

    /// With `force`, even a full queue takes the end of a stream.
    fn push(&self, event: Box<Event>, force: bool) -> Result<(), &'static str> {
        let is_end = event.is_open && event.stage == EventStage::Complete;
        let is_write = event.info.as_ref().is_some_and(backlog::is_write);
        // A write that has timed out at an apiserver may have been applied.
        let may_be_applied = is_write && event.endpoint.is_some();
        // No rule can reject a flood of health checks, so those that share a result count as rejected.
        let is_shared_check =
            event.endpoint.is_none() && event.info.as_ref().is_some_and(is_health_check);
        let is_rejected = (event.refused_by.is_some() && !may_be_applied) || is_shared_check;
        // The least valuable events are dropped first. A blocking recorder rejects new requests
        // instead, so it keeps the event of every read that it has admitted, except for the end of
        // a stream.
        let limit = if is_rejected {
            backlog::DROP_REJECTED
        } else if is_write || (self.blocks && !is_end) {
            backlog::FULL
        } else {
            backlog::DROP_READS
        };
        let bytes = size(&event);
        let charge = match self.shared.backlog.charge(is_rejected, bytes, limit) {
            Some(charge) => charge,
            // It is not charged, so that watches that end together leave the capacity to writes.
            None if is_end && force => Charge::default(),
            None => return Err(self.shared.overflow()),
        };
        self.send(Message::Event(event), charge);
        Ok(())
    }

    /// Hands over a change by an operator; never waits.
    pub fn admin(&self, change: AdminChange) {
        match self.shared.backlog.charge(false, 0, backlog::FULL) {
            Some(charge) => self.send(Message::Admin(Box::new(change)), charge),
            None => self.shared.lose(1, self.shared.overflow()),
        }
    }

    /// The number of events that were lost to a full queue, the limit on unauthenticated clients,
    /// or a file that could not be written.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        let later = self.shared.next.get().map_or(0, Recorder::dropped);
        self.shared.dropped.load(Ordering::Relaxed) + later
    }

    /// When an event was last lost, other than to the limit on unauthenticated clients.
    #[must_use]
    pub fn last_loss(&self) -> Option<Instant> {
        let later = self.shared.next.get().and_then(Recorder::last_loss);
        later.max(*self.shared.last_loss.lock())
    }

    /// When events were lost, other than to the limit on unauthenticated clients.
    pub(crate) fn losses(&self) -> Vec<Loss> {
        let mut losses = self.shared.losses.all();
        losses.extend(
            self.shared
                .next
                .get()
                .into_iter()
                .flat_map(Recorder::losses),
        );
        losses
    }

    /// When events were lost to that limit, which only the first recorder applies.
    pub(crate) fn unauthenticated_losses(&self) -> Vec<Loss> {
        self.shared.unauthenticated_losses.all()
    }

    /// Why events are being lost, unless only those of unauthenticated clients are.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        let is_behind = self.shared.backlog.bytes() >= backlog::DROP_REJECTED;
        let behind = || is_behind.then(|| WRITER_IS_BEHIND.to_owned());
        let own = self.shared.failure.lock().clone().or_else(behind);
        own.or_else(|| self.shared.next.get()?.failure())
    }

    /// Waits until everything handed over so far is written; for the end of the process and tests.
    /// Blocks, up to `limit`.
    pub fn flush(&self, limit: Duration) {
        // A timeout is ignored, because a stuck writer must not keep the process from exiting.
        self.is_flushed_within(limit);
    }

    /// As [`Recorder::flush`], and returns whether the writers have finished in time.
    pub(crate) fn is_flushed_within(&self, limit: Duration) -> bool {
        let (done, wait) = sync_channel(1);
        self.shared.hurry(Some(Message::Flush(done)));
        wait.recv_timeout(limit).is_ok()
    }

    fn send(&self, message: Message, charge: Charge) {
        let mut queue = self.shared.queue.lock();
        queue.messages.push(Queued { message, charge });
        let length = queue.messages.len();
        drop(queue);
        // The writer waits for the first message and then for a full batch, so no other length
        // needs to wake it.
        if length == 1 || length == GATHERED_MAX {
            self.shared.wakeup.notify_one();
        }
    }
}

impl Shared {
    /// Waits for messages and moves them into `batch`, which stays empty once the queue is closed
    /// and drained.
    fn take(&self, batch: &mut Vec<Queued>) {
        let mut queue = self.queue.lock();
        let is_idle = |queue: &mut Queue| queue.messages.is_empty() && !queue.is_closed;
        self.wakeup.wait_while(&mut queue, is_idle);
        let may_gather = |queue: &mut Queue| {
            queue.messages.len() < GATHERED_MAX && !queue.is_hurried && !queue.is_closed
        };
        self.wakeup.wait_while_for(&mut queue, may_gather, GATHER);
        std::mem::swap(batch, &mut queue.messages);
        queue.is_hurried = false;
    }

    /// Makes the writer take its queue now, with `last` at the end.
    fn hurry(&self, last: Option<Message>) {
        let mut queue = self.queue.lock();
        let last = last.map(|message| Queued {
            message,
            charge: Charge::default(),
        });
        queue.messages.extend(last);
        queue.is_hurried = true;
        self.wakeup.notify_one();
    }

    /// Notes that the queue has refused an event, and returns the reason.
    fn overflow(&self) -> &'static str {
        self.note_loss(1);
        WRITER_IS_BEHIND
    }

    fn note_loss(&self, events: u64) {
        *self.last_loss.lock() = Some(clock::now());
        self.losses.add(events, clock::wall());
    }

    fn lose(&self, count: u64, why: &str) {
        let before = self.dropped.fetch_add(count, Ordering::Relaxed);
        let lost = before + count;
        // Logging only when the count passes a power of two keeps losses from flooding the log.
        if before.checked_ilog2() != lost.checked_ilog2() {
            tracing::error!(lost, "audit events are lost: {why}");
        }
    }
}

/// Estimates the memory of a queued event, in bytes.
fn size(event: &Event) -> usize {
    // The URI is stored twice, as received and decoded.
    let info = event
        .info
        .as_ref()
        .map(|info| 2 * info.uri().as_str().len());
    let raw = event
        .raw
        .as_deref()
        .map(|(method, uri)| method.len() + uri.len());
    let agent = event.user_agent.as_ref().map(http::HeaderValue::len);
    let response = event.response.as_ref().map(|it| it.message.len());
    let bucket = event.bucket.as_deref().map(str::len);
    EVENT_BYTES
        + [info, raw, agent, response, bucket]
            .into_iter()
            .flatten()
            .sum::<usize>()
}

/// Starts the writer thread; it ends when the last handle is gone.
///
/// # Errors
/// When the thread cannot be started.
pub fn spawn(sinks: Vec<Box<dyn Sink>>) -> std::io::Result<Recorder> {
    let shared = Arc::new(Shared {
        unauthenticated: LogRateLimit::per_second(UNAUTHENTICATED_BYTES_MAX),
        queue: Mutex::default(),
        wakeup: Condvar::new(),
        dropped: AtomicU64::new(0),
        last_loss: Mutex::default(),
        losses: Losses::default(),
        unauthenticated_losses: Losses::default(),
        backlog: Backlog::default(),
        is_failing: AtomicBool::new(false),
        failure: Mutex::default(),
        last_writes: LastWrites::default(),
        unreported: OnceLock::new(),
        next: OnceLock::new(),
    });
    let has_sinks = !sinks.is_empty();
    let wants_responses = sinks.iter().any(|sink| sink.wants_responses());
    let writer = Writer {
        shared: Arc::clone(&shared),
        sinks,
    };
    std::thread::Builder::new()
        .name("audit".to_owned())
        .spawn(move || writer.run())?;
    Ok(Recorder {
        _open: Arc::new(Open(Arc::clone(&shared))),
        shared,
        blocks: false,
        has_sinks,
        wants_responses,
    })
}

struct Writer {
    shared: Arc<Shared>,
    sinks: Vec<Box<dyn Sink>>,
}

impl Writer {
    fn run(mut self) {
        let mut batch = Vec::new();
        loop {
            self.shared.take(&mut batch);
            if batch.is_empty() {
                return;
            }
            for Queued { message, charge } in batch.drain(..) {
                self.write(message);
                self.shared.backlog.release(charge);
            }
            self.flush();
            // These events have already waited for one batch, so the next writer takes them now.
            if let Some(next) = self.shared.next.get() {
                next.shared.hurry(None);
            }
            let lost: u64 = self.sinks.iter_mut().map(|sink| sink.take_lost()).sum();
            self.shared.is_failing.store(lost > 0, Ordering::Relaxed);
            if lost > 0 {
                self.shared.note_loss(lost);
            }
            let failure = self.sinks.iter().find_map(|sink| sink.failure());
            // A sink that reports a failure has logged it, so its losses are only counted.
            if failure.is_some() {
                self.shared.dropped.fetch_add(lost, Ordering::Relaxed);
            } else if lost > 0 {
                self.shared.lose(lost, "they cannot be written");
            }
            *self.shared.failure.lock() = failure;
        }
    }

    fn write(&mut self, message: Message) {
        match message {
            Message::Event(event) => {
                self.sinks.iter_mut().for_each(|sink| sink.event(&event));
                if let Some(next) = self.shared.next.get()
                    && let Err(why) = next.push(event, false)
                {
                    next.shared.lose(1, why);
                }
            }
            Message::Admin(change) => {
                self.sinks.iter_mut().for_each(|sink| sink.admin(&change));
                if let Some(next) = self.shared.next.get() {
                    next.admin(*change);
                }
            }
            Message::Flush(done) => {
                self.flush();
                // The last writer in the chain confirms the flush, after all sinks have written.
                if let Some(next) = self.shared.next.get() {
                    return next.shared.hurry(Some(Message::Flush(done)));
                }
                // The caller of `flush` may have timed out.
                let _ = done.try_send(());
            }
        }
    }

    fn flush(&mut self) {
        self.sinks.iter_mut().for_each(|sink| sink.flush());
    }
}
