//! One HTTP/2 connection to an endpoint, over hyper's connection API.
//!
//! hyper splits a connection into a socket task, a dispatcher, and up to two tasks for each request,
//! which send its body and wait for its response. [`Http2Driver`] polls them all in one task. It
//! therefore sees the endpoint's SETTINGS and GOAWAY as they arrive, and sends a request's headers
//! in one write with as much of the body as has arrived.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, Connection, SendRequest};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;

use super::io::Stream;
use super::send::{SendBody, SendFailure};
use super::window::{CONNECTION_WINDOW, Window};
use crate::batch::Batched;
use crate::upstream::spec::PingSpec;

const RESPONSE_HEADER_BYTES_MAX: u32 = 256 * 1024;

/// What one request body may hold here while the endpoint does not read.
const SEND_BUFFER_BYTES: usize = 64 * 1024;

/// Cancelled streams whose late frames h2 ignores. It counts those of a forgotten stream as errors.
const CANCELLED_STREAMS_MAX: usize = 4096;

/// Empty once the connection takes no more requests.
type Sender = Mutex<Option<SendRequest<SendBody>>>;

type Task = BoxFuture<'static, ()>;

/// Sends requests. The connection closes when this and its last stream are gone.
pub(crate) struct Http2(Arc<Sender>);

/// Does the connection's I/O; completes when the connection has closed.
pub(crate) struct Http2Driver {
    io: Batched<Stream>,
    socket_task: Task,
    dispatcher: Option<Connection<TokioIo<Batched<Stream>>, SendBody, Executor>>,
    sender: Weak<Sender>,
    executor: Executor,
    /// Bounded by the endpoint's stream limit, at which the dispatcher waits.
    request_tasks: FuturesUnordered<Task>,
    /// It has closed because a ping got no response.
    pub(super) has_stalled: bool,
}

/// Starts HTTP/2 on `stream`. The stream limit is zero until the endpoint's SETTINGS arrive.
pub(in crate::upstream) async fn handshake(
    stream: Stream,
    ping: PingSpec,
    window: Window,
) -> Result<(Http2, Http2Driver), hyper::Error> {
    let io = Batched::new(stream);
    let executor = Executor::default();
    let (sender, dispatcher) = Builder::new(executor.clone())
        .timer(TokioTimer::new())
        .keep_alive_interval(ping.interval)
        .keep_alive_timeout(ping.timeout)
        .keep_alive_while_idle(true)
        .initial_max_send_streams(0)
        .initial_stream_window_size(window.bytes())
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_header_list_size(RESPONSE_HEADER_BYTES_MAX)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_concurrent_reset_streams(CANCELLED_STREAMS_MAX)
        // Clients cause these resets by cancelling, and must not be able to close a shared connection.
        .max_local_error_reset_streams(None)
        .handshake(TokioIo::new(io.clone()))
        .await?;
    let sender = Arc::new(Mutex::new(Some(sender)));
    let socket_task = executor.0.lock().pop();
    let driver = Http2Driver {
        io,
        socket_task: socket_task.expect("the handshake starts the socket task"),
        dispatcher: Some(dispatcher),
        sender: Arc::downgrade(&sender),
        executor,
        request_tasks: FuturesUnordered::new(),
        has_stalled: false,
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

    /// Returns whether a request was started.
    fn dispatch(&mut self, cx: &mut Context<'_>) -> bool {
        if let Some(dispatcher) = &mut self.dispatcher
            && let Poll::Ready(ended) = dispatcher.poll_unpin(cx)
        {
            if let Err(error) = ended {
                tracing::debug!(%error, "upstream connection failed");
                self.has_stalled = error.is_timeout();
            }
            self.stop_dispatching();
        }
        let mut started = self.executor.0.lock();
        let has_started = !started.is_empty();
        self.request_tasks.extend(started.drain(..));
        has_started
    }

    /// Returns whether a task has finished.
    fn poll_request_tasks(&mut self, cx: &mut Context<'_>) -> bool {
        let before = self.request_tasks.len();
        while let Poll::Ready(Some(())) = self.request_tasks.poll_next_unpin(cx) {}
        self.request_tasks.len() < before
    }

    /// Fills the batch. Ready when the connection has closed.
    fn poll_tasks(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.socket_task.poll_unpin(cx).is_ready() {
            return Poll::Ready(());
        }
        let has_started = self.dispatch(cx);
        // h2 gives a stream its send window only when the socket task writes its headers.
        if has_started && self.socket_task.poll_unpin(cx).is_ready() {
            return Poll::Ready(());
        }
        let has_finished = self.poll_request_tasks(cx);
        if has_started && has_finished {
            return self.socket_task.poll_unpin(cx);
        }
        Poll::Pending
    }
}

impl Future for Http2Driver {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.poll_tasks(cx).is_pending() {
            self.io.send(cx);
            return Poll::Pending;
        }
        // The dispatcher and some requests learn the cause only when the socket task is dropped.
        self.socket_task = Box::pin(std::future::ready(()));
        self.dispatch(cx);
        self.stop_dispatching();
        // They must still deliver h2's error, which says whether a request may be retried.
        for task in std::mem::take(&mut self.request_tasks) {
            tokio::spawn(task);
        }
        Poll::Ready(())
    }
}

/// Holds the tasks that hyper starts, until the driver takes them.
#[derive(Clone, Default)]
struct Executor(Arc<Mutex<Vec<Task>>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, task: F) {
        self.0.lock().push(Box::pin(task));
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::time::Duration;

    use bytes::Bytes;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// SETTINGS that allow 100 streams.
    const SETTINGS: &[u8] = &[0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 100];

    /// GOAWAY without an error, before any stream was processed.
    const GOAWAY: &[u8] = &[0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

    const BODY: &[u8] = b"the body";

    async fn connect() -> (Http2, Http2Driver, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await;
        let (mut endpoint, _) = listener.accept().await.unwrap();
        endpoint.write_all(SETTINGS).await.unwrap();
        let stream = Stream::Left(BufReader::new(near.unwrap()));
        let (http2, mut driver) = handshake(stream, PingSpec::default(), Window::Narrow)
            .await
            .unwrap();
        poll_fn(|cx| {
            assert!(driver.poll_unpin(cx).is_pending());
            match driver.streams_max() {
                Some(100) => Poll::Ready(()),
                _ => Poll::Pending,
            }
        })
        .await;
        (http2, driver, endpoint)
    }

    fn request() -> Request<SendBody> {
        let body = SendBody::Full(Bytes::from_static(BODY));
        Request::put("http://endpoint/").body(body).unwrap()
    }

    async fn read_body(endpoint: &mut TcpStream) {
        let mut received = Vec::new();
        while !received.ends_with(BODY) {
            let reading = endpoint.read_buf(&mut received);
            let read = tokio::time::timeout(Duration::from_secs(30), reading).await;
            assert_ne!(read.expect("the body was sent").unwrap(), 0);
        }
    }

    #[tokio::test]
    async fn one_poll_sends_the_headers_and_the_body() {
        let (http2, mut driver, mut endpoint) = connect().await;
        let mut sending = pin!(http2.send(request()));
        assert!(sending.as_mut().now_or_never().is_none());
        assert!((&mut driver).now_or_never().is_none());
        read_body(&mut endpoint).await;
    }

    #[tokio::test]
    async fn a_request_learns_that_a_closing_connection_has_refused_it() {
        let (http2, driver, mut endpoint) = connect().await;
        tokio::spawn(driver);
        let refusing = async {
            read_body(&mut endpoint).await;
            endpoint.write_all(GOAWAY).await.unwrap();
            endpoint.shutdown().await.unwrap();
        };
        let (sent, ()) = tokio::join!(http2.send(request()), refusing);
        assert!(matches!(
            sent,
            Err(SendFailure::Refused { is_leaving: true })
        ));
    }
}
