//! One HTTP/2 connection to an endpoint, over hyper's connection API.
//!
//! hyper splits a connection into a socket task and a dispatcher. [`Http2Driver`] polls both in one
//! task, so it sees the endpoint's SETTINGS and GOAWAY as they arrive and can batch the writes.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, Connection, SendRequest};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;

use super::io::Stream;
use super::send::{SendBody, SendFailure};
use crate::batch::Batched;
use crate::upstream::spec::PingSpec;

/// What one response may hold here while its client does not read.
const STREAM_WINDOW: u32 = 128 * 1024;

/// Large enough that unread responses never block the other streams. h2 also derives from it how many
/// small DATA frames, such as log lines, may wait unread before it closes the connection.
const CONNECTION_WINDOW: u32 = 1 << 30;

const RESPONSE_HEADER_BYTES_MAX: u32 = 256 * 1024;

/// What one request body may hold here while the endpoint does not read.
const SEND_BUFFER_BYTES: usize = 64 * 1024;

/// Cancelled streams whose late frames h2 ignores. It counts those of a forgotten stream as errors.
const CANCELLED_STREAMS_MAX: usize = 4096;

/// Empty once the connection takes no more requests.
type Sender = Mutex<Option<SendRequest<SendBody>>>;

/// Sends requests. The connection closes when this and its last stream are gone.
pub(crate) struct Http2(Arc<Sender>);

/// Does the connection's I/O; completes when the connection has closed.
pub(crate) struct Http2Driver {
    io: Batched<Stream>,
    socket_task: BoxFuture<'static, ()>,
    dispatcher: Option<Connection<TokioIo<Batched<Stream>>, SendBody, Executor>>,
    sender: Weak<Sender>,
}

/// Starts HTTP/2 on `stream`. The stream limit is zero until the endpoint's SETTINGS arrive.
pub(in crate::upstream) async fn handshake(
    stream: Stream,
    ping: PingSpec,
) -> Result<(Http2, Http2Driver), hyper::Error> {
    let io = Batched::new(stream);
    let (keep, mut kept) = tokio::sync::oneshot::channel();
    let (sender, dispatcher) = Builder::new(Executor(Arc::new(Mutex::new(Some(keep)))))
        .timer(TokioTimer::new())
        .keep_alive_interval(ping.interval)
        .keep_alive_timeout(ping.timeout)
        .keep_alive_while_idle(true)
        .initial_max_send_streams(0)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_header_list_size(RESPONSE_HEADER_BYTES_MAX)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_concurrent_reset_streams(CANCELLED_STREAMS_MAX)
        // Clients cause these resets by cancelling, and must not be able to close a shared connection.
        .max_local_error_reset_streams(None)
        .handshake(TokioIo::new(io.clone()))
        .await?;
    let sender = Arc::new(Mutex::new(Some(sender)));
    let driver = Http2Driver {
        io,
        socket_task: kept
            .try_recv()
            .expect("the handshake starts the socket task"),
        dispatcher: Some(dispatcher),
        sender: Arc::downgrade(&sender),
    };
    Ok((Http2(sender), driver))
}

impl Http2 {
    /// Sends a request and waits for the response headers.
    pub(in crate::upstream) async fn send(
        &self,
        request: Request<SendBody>,
    ) -> Result<Response<Incoming>, SendFailure> {
        let sending = match self.0.lock().as_mut() {
            Some(sender) => sender.try_send_request(request),
            None => return Err(SendFailure::NeverSent),
        };
        match sending.await {
            Ok(response) => super::send::check_response(response),
            Err(failure) if failure.message().is_some() => Err(SendFailure::NeverSent),
            Err(failure) => Err(failure.into_error().into()),
        }
    }

    /// Whether the connection is broken or has received GOAWAY.
    pub(in crate::upstream) fn is_closed(&self) -> bool {
        self.0.lock().is_none()
    }
}

impl Http2Driver {
    /// The endpoint's limit of concurrent streams; `None` once it takes no more requests.
    pub(in crate::upstream) fn streams_max(&self) -> Option<usize> {
        let dispatcher = self.dispatcher.as_ref()?;
        Some(dispatcher.current_max_send_streams())
    }

    /// The sender goes first: a request queued while the dispatcher is dropped would wait for ever.
    fn stop_dispatching(&mut self) {
        if let Some(sender) = self.sender.upgrade() {
            *sender.lock() = None;
        }
        self.dispatcher = None;
    }
}

impl Future for Http2Driver {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.socket_task.poll_unpin(cx).is_ready() {
            self.stop_dispatching();
            return Poll::Ready(());
        }
        self.io.send(cx);
        if let Some(dispatcher) = &mut self.dispatcher
            && let Poll::Ready(ended) = dispatcher.poll_unpin(cx)
        {
            if let Err(error) = ended {
                tracing::debug!(%error, "upstream connection failed");
            }
            self.stop_dispatching();
        }
        Poll::Pending
    }
}

/// Hands hyper's first task, the socket task, to the driver, and spawns the others.
#[derive(Clone)]
struct Executor(Arc<Mutex<Option<tokio::sync::oneshot::Sender<BoxFuture<'static, ()>>>>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, task: F) {
        let driver = self.0.lock().take();
        match driver {
            Some(driver) => drop(driver.send(Box::pin(task))),
            None => drop(tokio::spawn(task)),
        }
    }
}
