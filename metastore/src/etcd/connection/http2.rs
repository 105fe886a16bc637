//! The task that serves one HTTP/2 connection.
//!
//! ```text
//! store results -> read requests -> respond or queue (fast path) -> one socket write
//! ```
//!
//! Each poll does a bounded amount of work, and ends with one submission to the sequencer and one
//! write to the socket. Fast-path calls have no task or timer of their own. Pending writes share
//! one timer, which works because they all have the same timeout.
//!
//! Two optimizations cut the latency of a single write. An idle sequencer writes the response to
//! the socket itself ([`SharedTask`]), and the acknowledgement of a ping that came with the request
//! is held back to share that write ([`BufferedSocket::is_lone_pong`]).

use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use foldhash::fast::FixedState;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use h2::RecvStream;
use h2::server::{Builder, Connection, SendResponse};
use http::Request;
use http::request::Parts;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::bridge::{self, Received};
use super::buffered::BufferedSocket;
use super::keepalive::Keepalive;
use super::muting_waker::MutingWaker;
use super::reading::{BodyReader, End, Share, SlowBody};
use super::reply::{self, Caller};
use super::unary::{self, WriteKind};
use super::{ConnectionContext, ConnectionError, HANDSHAKE_TIMEOUT};
use crate::etcd::access::ReadOnly;
use crate::etcd::admission::Budget;
use crate::etcd::errors;
use crate::etcd::forwarded;
use crate::etcd::kv::KvService;
use crate::etcd::session::Entry;
use crate::etcd::shared::Shared;
use crate::replication::IS_FORWARDED;
use crate::store::{InlineDelivery, Pipeline, SubmitOutcome, Submitted};

/// A whole request fits in the window, so that a client never waits for a round trip.
const STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
/// Eight requests at full size on one connection.
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// The buffer per stream whose client does not read. A thousand such watches hold 64 MiB.
const SEND_BUFFER_BYTES: usize = 64 * 1024;
/// Clients send a path, a token and little else.
const HEADER_BYTES_MAX: u32 = 64 * 1024;
/// Streams that a client may reset before they are accepted. Deadlines cancel calls in bursts, so
/// h2's default of 20 is too low.
const RESET_STREAMS_MAX: usize = 1024;
/// How long a ping's acknowledgement may wait for a pending write: longer than a fast sync, and
/// negligible for a keepalive.
const PONG_DELAY_MAX: Duration = Duration::from_millis(10);
/// Requests accepted per poll, a few hundred microseconds of work, before other connections run.
const REQUESTS_PER_POLL: usize = 128;

/// Serves an HTTP/2 connection until it closes. `ahead` holds the bytes already read.
pub(super) async fn serve<S>(
    io: S,
    ahead: BytesMut,
    context: ConnectionContext,
) -> Result<(), ConnectionError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (http, buffered) = BufferedSocket::new(io, ahead);
    let handshake_result = tokio::time::timeout(
        HANDSHAKE_TIMEOUT,
        builder(context.options.streams_max).handshake(http),
    )
    .await;
    let Ok(http) = handshake_result else {
        return Ok(());
    };
    let http = http?;
    let shared_task = Arc::new(SharedTask {
        task: Mutex::new(Task::new(http, buffered, context)),
        runtime: Handle::current(),
    });
    let inline_delivery: Arc<dyn InlineDelivery> = Arc::clone(&shared_task) as _;
    shared_task
        .task
        .lock()
        .writes
        .set_inline_delivery(Arc::downgrade(&inline_delivery));
    drop(inline_delivery);
    poll_fn(|cx| shared_task.task.lock().poll(cx)).await
}

/// A connection that its task polls, and that the sequencer's thread can borrow to send a response.
struct SharedTask<S> {
    task: Mutex<Task<S>>,
    /// The task's runtime, for anything spawned from the sequencer's thread.
    runtime: Handle,
}

impl<S> InlineDelivery for SharedTask<S>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    fn deliver_inline(&self) -> bool {
        let Some(mut task) = self.task.try_lock() else {
            return false;
        };
        let _runtime = self.runtime.enter();
        task.deliver_inline();
        true
    }
}

fn builder(streams_max: u32) -> Builder {
    let mut builder = Builder::new();
    builder
        .max_concurrent_streams(streams_max)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_pending_accept_reset_streams(RESET_STREAMS_MAX);
    builder
}

/// A write that waits for the store.
struct PendingWrite {
    caller: Caller,
    asked: WriteKind,
}

impl PendingWrite {
    /// Sends the response, or moves the write to a task of its own if it has to wait.
    fn finish(mut self, kv: &KvService, outcome: Result<SubmitOutcome, crate::Error>) {
        let shared = &kv.0;
        match outcome {
            Ok(SubmitOutcome::Done(answer)) => {
                send_response(shared, unary::written(kv, answer, &self.asked), self.caller);
            }
            Ok(SubmitOutcome::WouldBlock(txn)) => {
                let later = unary::write_later(Arc::clone(shared), txn, self.asked);
                unary::spawn(Arc::clone(shared), later, self.caller);
            }
            Err(error) => reply::refuse(&mut self.caller, errors::status(&error)),
        }
    }
}

/// When the write with this ticket times out.
#[derive(Clone, Copy)]
struct WriteDeadline {
    at: Instant,
    ticket: u64,
}

/// The state of a connection.
struct Task<S> {
    http: Connection<BufferedSocket<S>, Bytes>,
    buffered: BufferedSocket<S>,
    context: ConnectionContext,
    kv: KvService,
    keepalive: Option<Keepalive>,
    /// `None` once the graceful shutdown has started.
    stopping: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    /// Calls whose bodies are still arriving.
    slow: FuturesUnordered<SlowBody>,
    /// This connection's budget for incomplete bodies.
    bodies: Arc<Budget>,
    writes: Pipeline,
    /// Pending writes, by ticket.
    waiting: HashMap<u64, PendingWrite, FixedState>,
    /// Each ticket's deadline, oldest first. Completed tickets are skipped.
    deadlines: VecDeque<WriteDeadline>,
    timer: Pin<Box<Sleep>>,
    /// Whether the timer is set, for the first deadline or an earlier one.
    is_timer_set: bool,
    /// The time of this poll, read only if a write needs it.
    now: Option<Instant>,
    /// The deadline of a held-back ping acknowledgement.
    pong: Pin<Box<Sleep>>,
    is_pong_held: bool,
    /// Wakes the task. h2 gets `http_waker` instead, which can be muted.
    waker: Waker,
    muting_waker: Arc<MutingWaker>,
    http_waker: Waker,
}

impl<S> Task<S>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    fn new(
        mut http: Connection<BufferedSocket<S>, Bytes>,
        buffered: BufferedSocket<S>,
        context: ConnectionContext,
    ) -> Self {
        let timeout = context.options.keepalive_timeout;
        let asked = context.options.keepalive_interval.zip(http.ping_pong());
        let keepalive = asked.map(|(interval, pings)| Keepalive::new(pings, interval, timeout));
        let stopping = context.shared.stopping.clone().cancelled_owned();
        let muting_waker = Arc::<MutingWaker>::default();
        Task {
            http,
            buffered,
            kv: KvService(Arc::clone(&context.shared)),
            writes: context.shared.store.pipeline(),
            context,
            keepalive,
            stopping: Some(Box::pin(stopping)),
            slow: FuturesUnordered::new(),
            bodies: Arc::new(Budget::of_connection()),
            waiting: HashMap::default(),
            deadlines: VecDeque::new(),
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
            is_timer_set: false,
            now: None,
            pong: Box::pin(tokio::time::sleep(Duration::ZERO)),
            is_pong_held: false,
            waker: Waker::noop().clone(),
            http_waker: Waker::from(Arc::clone(&muting_waker)),
            muting_waker,
        }
    }

    /// Sends the completed responses from another thread. Anything else is left to the task, which
    /// is woken if necessary.
    fn deliver_inline(&mut self) {
        let waker = self.waker.clone();
        let cx = &mut Context::from_waker(&waker);
        let bytes_read = self.buffered.bytes_read();
        self.muting_waker.register(&waker);
        self.deliver(cx);
        let http = &mut Context::from_waker(&self.http_waker);
        let is_healthy = matches!(self.http.poll_closed(http), Poll::Pending)
            && !matches!(self.buffered.poll_drain(cx), Poll::Ready(Err(_)));
        self.is_pong_held = false;
        if !is_healthy || self.buffered.bytes_read() != bytes_read {
            waker.wake();
        }
    }

    /// Runs one round of the connection's work.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ConnectionError>> {
        self.now = None;
        self.waker.clone_from(cx.waker());
        self.muting_waker.register(cx.waker());
        if let Some(stopping) = &mut self.stopping
            && stopping.as_mut().poll(cx).is_ready()
        {
            self.stopping = None;
            self.http.graceful_shutdown();
        }
        self.deliver(cx);
        let is_over = self.accept(cx)?;
        while let Poll::Ready(Some(read)) = self.slow.poll_next_unpin(cx) {
            if let Some((reading, end)) = read {
                self.ended(reading, end);
            }
        }
        self.writes.flush();
        self.expire(cx);
        if is_over {
            return Poll::Ready(Ok(()));
        }
        let bytes_read = self.buffered.bytes_read();
        if let Some(keepalive) = &mut self.keepalive
            && keepalive.poll(cx, bytes_read).is_ready()
        {
            tracing::debug!("an etcd client disconnected");
            return Poll::Ready(Ok(()));
        }
        if self.holds_pong(cx) {
            return Poll::Pending;
        }
        match self.buffered.poll_drain(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error.into())),
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
        }
    }

    /// Whether the only output is a ping acknowledgement that should wait for a response.
    fn holds_pong(&mut self, cx: &mut Context<'_>) -> bool {
        if self.waiting.is_empty() || !self.buffered.is_lone_pong() {
            self.is_pong_held = false;
            return false;
        }
        if !self.is_pong_held {
            self.is_pong_held = true;
            self.pong.as_mut().reset(Instant::now() + PONG_DELAY_MAX);
        }
        let is_held = self.pong.as_mut().poll(cx).is_pending();
        self.is_pong_held = is_held;
        is_held
    }

    /// Accepts the requests that have arrived, and returns whether the connection has closed.
    fn accept(&mut self, cx: &mut Context<'_>) -> Result<bool, h2::Error> {
        for _ in 0..REQUESTS_PER_POLL {
            let http = &mut Context::from_waker(&self.http_waker);
            match self.http.poll_accept(http) {
                Poll::Ready(Some(Ok((request, respond)))) => {
                    self.muting_waker.mute();
                    self.request(request, respond, cx);
                    self.muting_waker.unmute();
                }
                Poll::Ready(Some(Err(error))) => return Err(error),
                Poll::Ready(None) => return Ok(true),
                Poll::Pending => return Ok(false),
            }
        }
        cx.waker().wake_by_ref();
        Ok(false)
    }

    fn request(
        &mut self,
        request: Request<RecvStream>,
        respond: SendResponse<Bytes>,
        cx: &mut Context<'_>,
    ) {
        let (mut parts, body) = request.into_parts();
        let is_forwarded = forwarded::is_forwarded(&parts.headers);
        let entry = if is_forwarded {
            self.context.session.enter_forwarded(&mut parts)
        } else {
            self.context.session.enter(&mut parts)
        };
        let mut caller = Caller {
            respond,
            recorder: None,
            is_forwarded,
        };
        match entry {
            Entry::Plain => {}
            Entry::Call(recorder) => caller.recorder = Some(recorder),
            Entry::Refused(status) => return reply::refuse(&mut caller, status),
        }
        // Transactions from read-only clients must be checked, which the routed handler does.
        let is_marked = parts.extensions.get::<ReadOnly>().is_some();
        let Some(call) = unary::of(&parts).filter(|_| !is_marked) else {
            self.pass_on(parts, Bytes::new(), body, caller);
            return;
        };
        let bytes_max = self.context.shared.message_bytes_max();
        let mut reading = BodyReader::new(call, parts, body, caller, bytes_max);
        match reading.poll(cx) {
            Poll::Ready(end) => self.ended(reading, end),
            Poll::Pending => {
                let timeout = self.context.shared.write_timeout;
                self.slow
                    .push(SlowBody::new(reading, self.share(), timeout));
            }
        }
    }

    fn share(&self) -> Share {
        Share::new(&self.bodies, &self.context.shared)
    }

    fn pass_on(&self, parts: Parts, ahead: Bytes, body: RecvStream, caller: Caller) {
        let body = Received::new(ahead, body, self.share());
        let routes = self.context.routes.clone();
        let shared = Arc::clone(&self.context.shared);
        let is_forwarded = caller.is_forwarded;
        let serving = bridge::pass(shared, routes, parts, body, caller);
        tokio::spawn(IS_FORWARDED.scope(is_forwarded, serving));
    }

    /// Dispatches a fast-path call whose body has ended.
    fn ended(&mut self, mut reading: BodyReader, end: End) {
        let refusal = match end {
            End::Broken => return,
            End::OverBudget => Some(errors::too_many_requests()),
            End::TimedOut => Some(errors::timed_out()),
            End::TooLong(length) => {
                let most = self.context.shared.message_bytes_max();
                Some(errors::message_too_large(length, most))
            }
            End::Whole | End::TooMuch => None,
        };
        if let Some(status) = refusal {
            return reply::refuse(&mut reading.caller, status);
        }
        let body = reading.take();
        let step = reply::unframed(&body)
            .filter(|_| end == End::Whole)
            .and_then(|message| unary::begin(&self.kv, reading.call, message));
        match step {
            // Let tonic report what is wrong with the message.
            None => self.pass_on(reading.parts, body, reading.body, reading.caller),
            Some(unary::Step::Answer(frame)) => reply::send(&mut reading.caller, frame),
            Some(unary::Step::Refuse(status)) => reply::refuse(&mut reading.caller, status),
            Some(unary::Step::Later(answer)) => {
                unary::spawn(Arc::clone(&self.context.shared), answer, reading.caller);
            }
            Some(unary::Step::Write(txn, asked)) => self.write(txn, asked, reading.caller),
        }
    }

    fn write(&mut self, txn: crate::txn::Txn, asked: WriteKind, caller: Caller) {
        let waiting = PendingWrite { caller, asked };
        match self.writes.submit(txn) {
            Submitted::Ready(outcome) => waiting.finish(&self.kv, outcome),
            Submitted::Queued(ticket) => {
                self.waiting.insert(ticket, waiting);
                let now = *self.now.get_or_insert_with(Instant::now);
                let at = now + self.context.shared.write_timeout;
                self.deadlines.push_back(WriteDeadline { at, ticket });
            }
        }
    }

    /// Sends the completed responses. The caller must poll h2 afterwards.
    fn deliver(&mut self, cx: &mut Context<'_>) {
        let completed = self.writes.completed(cx);
        self.muting_waker.mute();
        for (ticket, outcome) in completed {
            // A missing ticket has timed out, and its client has had that response.
            if let Some(waiting) = self.waiting.remove(&ticket) {
                waiting.finish(&self.kv, outcome);
            }
        }
        self.muting_waker.unmute();
    }

    /// Fails overdue writes with a timeout, which tells the client that the outcome is unknown.
    fn expire(&mut self, cx: &mut Context<'_>) {
        loop {
            while let Some(oldest) = self.deadlines.front()
                && !self.waiting.contains_key(&oldest.ticket)
            {
                self.deadlines.pop_front();
            }
            let Some(WriteDeadline { at, ticket }) = self.deadlines.front().copied() else {
                return;
            };
            // All writes have the same timeout, so a timer that is already set is never too late.
            // Leaving it alone saves a reset for each write, and is why the time is checked again
            // below.
            if !self.is_timer_set {
                self.timer.as_mut().reset(at);
                self.is_timer_set = true;
            }
            if self.timer.as_mut().poll(cx).is_pending() {
                return;
            }
            self.is_timer_set = false;
            if at <= Instant::now()
                && let Some(mut waiting) = self.waiting.remove(&ticket)
            {
                reply::refuse(&mut waiting.caller, errors::timed_out());
            }
        }
    }
}

/// Sends a response now, or from a new task once it has its permits.
fn send_response(shared: &Arc<Shared>, answer: unary::Answer, mut caller: Caller) {
    match answer {
        unary::Answer::Frame(frame) => reply::send(&mut caller, frame),
        unary::Answer::Later(answer) => unary::spawn(Arc::clone(shared), answer, caller),
    }
}
