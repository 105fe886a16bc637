//! One accepted connection: socket options, TLS, then HTTP until it ends, is drained or is cut.
//!
//! HTTP/2 is spoken by [`http2`](super::http2), HTTP/1.1 by hyper.

use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use http::header::{CONNECTION, UPGRADE};
use http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::Service;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio_rustls::server::TlsStream;
use tower::ServiceExt as _;
use tower::util::{BoxCloneSyncService, Oneshot};

use super::guard::Guarded;
use super::handshake::{Failed, Handshakes};
use super::http2::{Driver, Ended, Limits, Orders, Patience};
use super::hurry::Hurry;
use super::parking::{HeadTimer, Nap, Parking};
use super::proxied;
use super::spooned::Spooned;
use super::{Handler, ListenerCounters, ListenerOptions, TlsSource};
use crate::body::Body;
use crate::clock;
use crate::context::Connection;
use crate::drain::{ConnectionDrain, Drain};
use crate::socket;

/// Sent bytes a client may leave unacknowledged: two lost probes of a slow mobile link.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(30);

/// Boxed: a future keeps room for each place that a value is moved through.
type Stream = Box<Guarded<TlsStream<TcpStream>>>;

type Http = http1::UpgradeableConnection<TokioIo<Stream>, PerConnection>;

/// What is left of a connection's life once it speaks HTTP.
type Life<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// What all connections of a listener share.
pub(super) struct Serving {
    options: ListenerOptions,
    http: http1::Builder,
    tls: Arc<TlsSource>,
    handler: Handler,
    drain: Drain,
    counters: Arc<ListenerCounters>,
    handshakes: Handshakes,
}

impl Serving {
    pub(super) fn new(
        options: ListenerOptions,
        tls: Arc<TlsSource>,
        handler: Handler,
        drain: Drain,
        counters: Arc<ListenerCounters>,
    ) -> Self {
        Serving {
            http: http_builder(&options),
            handshakes: Handshakes::new(options.handshakes_max, Arc::clone(&options.memory)),
            options,
            tls,
            handler,
            drain,
            counters,
        }
    }

    /// All up to HTTP, and the rest of the connection's life. `None` when it was none.
    pub(super) async fn begin(
        &self,
        tcp: std::net::TcpStream,
        peer: SocketAddr,
        part: ConnectionDrain,
    ) -> Option<Life<'_>> {
        let taken = TcpStream::from_std(tcp);
        let mut tcp = taken
            .inspect_err(|error| tracing::warn!(%error, "cannot serve a connection"))
            .ok()?;
        self.counters.accepted.fetch_add(1, Ordering::Relaxed);
        let accepted = clock::now();
        let deadline = tokio::time::Instant::now() + self.options.handshake_timeout;
        let local = tcp.local_addr().ok()?; // or it has gone already
        socket::tune(&tcp, UNACKNOWLEDGED_MAX);
        let peer = self.source(&mut tcp, peer, deadline).await?;
        let stream = self.handshake(tcp, peer, deadline).await?;
        let (_, session) = stream.get_ref();
        let mut facts = Connection::new(peer, local, accepted);
        facts.server_name = session.server_name().map(str::to_ascii_lowercase);
        if let Some(chain) = session.peer_certificates() {
            facts.client_chain = chain.iter().map(|c| c.clone().into_owned()).collect();
        }
        facts.drain = part;
        let forwarders = &self.options.forwarded_from;
        facts.forwarders = forwarders
            .contains(peer.ip())
            .then(|| Arc::clone(forwarders));
        // By ALPN, so that a client that sends nothing meets a timeout and no protocol sniffing.
        let is_h2 = session.alpn_protocol() == Some(b"h2");
        let facts = Arc::new(facts);
        Some(if is_h2 {
            self.http2(stream, facts)
        } else {
            let parking = Arc::new(Parking::default());
            let head = usize::try_from(self.options.header_bytes_max).unwrap_or(usize::MAX);
            let patience = self.options.first_request_timeout;
            let stream = Guarded::new(stream, head, patience, Arc::clone(&parking));
            Box::pin(self.http1(Box::new(stream), parking, facts))
        })
    }

    /// Boxed with its stream, so that a connection at rest is held once.
    fn http2(&self, stream: TlsStream<TcpStream>, facts: Arc<Connection>) -> Life<'_> {
        let options = &self.options;
        let limits = Limits {
            streams: options.streams_max,
            header_bytes: options.header_bytes_max,
            stream_window: options.stream_window,
            connection_window: options.connection_window,
        };
        let patience = Patience {
            first_request: options.first_request_timeout,
            ping_interval: options.ping_interval,
            ping_timeout: options.ping_timeout,
            unread: options.unread_timeout,
        };
        let part = facts.drain.clone();
        let leave = async move { self.paced(&part).await };
        let orders = Orders::new(self.drain.cut(), leave, patience);
        let hurry = Hurry::new(options.hasty_resets_max, facts.accepted);
        let (peer, handler) = (facts.peer, self.handler.clone());
        let mut driver = Driver::new(stream, limits, handler, facts, orders, hurry);
        Box::pin(async move {
            let ended = std::future::poll_fn(|cx| driver.poll(cx)).await;
            if matches!(ended, Err(Ended::Silent | Ended::Unasked)) {
                socket::reset_on_close(driver.io().get_ref().0);
            }
            self.ended(ended, peer);
        })
    }

    fn ended(&self, ended: Result<(), Ended>, peer: SocketAddr) {
        match ended {
            Ok(()) => {}
            Err(Ended::Hasty) => {
                self.counters
                    .closed_for_hurry
                    .fetch_add(1, Ordering::Relaxed);
                tracing::warn!(%peer, "closed: {}", Ended::Hasty);
            }
            Err(error) => tracing::debug!(%peer, %error, "connection ended"),
        }
    }

    /// Whose connection it is: the peer's, or that of whom a named balancer speaks for.
    async fn source(
        &self,
        tcp: &mut TcpStream,
        peer: SocketAddr,
        deadline: tokio::time::Instant,
    ) -> Option<SocketAddr> {
        if !self.options.proxied_from.contains(peer.ip()) {
            return Some(peer);
        }
        let reason = match tokio::time::timeout_at(deadline, proxied::source(tcp)).await {
            Ok(Ok(source)) => return Some(source.unwrap_or(peer)),
            Ok(Err(fault)) => fault.to_string(),
            Err(_) => "no PROXY header came in time".to_owned(),
        };
        let refused = &self.counters.headers_refused;
        let count = refused.fetch_add(1, Ordering::Relaxed) + 1;
        // Mostly a balancer set up wrongly, which then goes on for ever.
        if count.is_power_of_two() {
            tracing::warn!(%peer, count, "connection of a balancer refused: {reason}");
        }
        None
    }

    async fn handshake(
        &self,
        tcp: TcpStream,
        peer: SocketAddr,
        deadline: tokio::time::Instant,
    ) -> Option<TlsStream<TcpStream>> {
        let done = self.handshakes.shake(tcp, &self.tls, deadline).await;
        done.inspect_err(|reason| {
            let counter = match reason {
                Failed::Shed => &self.counters.handshakes_shed,
                Failed::Broken(_) => &self.counters.handshake_failures,
            };
            counter.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(%peer, %reason, "handshake failed");
        })
        .ok()
    }

    /// HTTP/1.1 by hyper, whose connection is there only while there is something to do.
    async fn http1(&self, mut stream: Stream, parking: Arc<Parking>, facts: Arc<Connection>) {
        let watched = Arc::new(Watched::default());
        let mut http = self.http.clone();
        http.timer(HeadTimer(Arc::clone(&parking)));
        let mut service = PerConnection {
            handler: self.handler.clone(),
            facts: Arc::clone(&facts),
            watched: Arc::clone(&watched),
            parking: Arc::clone(&parking),
        };
        let mut leave = Leave {
            paced: Box::pin(self.paced(&facts.drain)),
            is_leaving: false,
        };
        let first_by = clock::now() + self.options.first_request_timeout;
        let mut patience = first_by;
        while self.rest(&mut stream, patience, &mut leave).await {
            parking.end();
            // Boxed, so that it takes nothing while the connection rests.
            let awake = Box::new(Awake {
                serving: Some(
                    http.serve_connection(TokioIo::new(stream), service)
                        .with_upgrades(),
                ),
                facts: &facts,
                watched: &watched,
                parking: &parking,
            });
            let Some(parked) = Box::pin(self.until_over(awake, first_by, &mut leave)).await else {
                return;
            };
            (stream, service) = parked;
            self.counters.parked.fetch_add(1, Ordering::Relaxed);
            let anew = || clock::now() + self.options.http1_idle_timeout;
            patience = parking.patience().unwrap_or_else(anew);
        }
    }

    /// Waits for something to do; false when the connection is cut or broken. What it is, the end of
    /// the stream or of the client's time included, hyper finds for itself.
    async fn rest(&self, stream: &mut Stream, patience: Instant, leave: &mut Leave<'_>) -> bool {
        tokio::select! {
            biased; // a request first, as when awake
            head = std::future::poll_fn(|cx| stream.poll_head(cx)) => head.is_ok(),
            () = self.drain.cut() => false,
            () = &mut leave.paced, if !leave.is_leaving => {
                leave.is_leaving = true;
                true
            }
            () = tokio::time::sleep_until(patience.into()) => true,
        }
    }

    /// Drives the connection; everything else that may end it is an arm here. What it returns is
    /// to be parked.
    async fn until_over(
        &self,
        mut awake: Box<Awake<'_>>,
        first_by: Instant,
        leave: &mut Leave<'_>,
    ) -> Option<(Stream, PerConnection)> {
        let watched = awake.watched;
        let mut first_request = pin!(tokio::time::sleep_until(first_by.into()));
        let mut awaiting_first = !watched.seen_request.load(Ordering::Relaxed);
        // It was told so while it rested; hyper first reads what has come of a head.
        let mut was_told = leave.is_leaving && !awaiting_first;
        let mut nap = Nap::new();
        loop {
            tokio::select! {
                biased; // requests first, the rest is rare
                over = std::future::poll_fn(|cx| awake.poll(&mut nap, cx)) => return over,
                () = self.drain.cut() => return None,
                () = std::future::ready(()), if was_told => {
                    was_told = false;
                    awake.leave();
                }
                () = &mut leave.paced, if !leave.is_leaving => {
                    leave.is_leaving = true;
                    // hyper closes a connection that has had no request, although one may be on its
                    // way.
                    if watched.seen_request.load(Ordering::Relaxed) {
                        awake.leave();
                    }
                }
                () = watched.first_request.notified(), if leave.is_leaving => awake.leave(),
                () = &mut first_request, if awaiting_first => {
                    awaiting_first = false;
                    if !watched.seen_request.load(Ordering::Relaxed) {
                        return None;
                    }
                }
            }
        }
    }

    /// Ends when this connection has to be told to leave; afterwards its watches are ended, too.
    async fn paced(&self, part: &ConnectionDrain) {
        self.drain.started().await;
        tokio::time::sleep(self.drain.goaway_after(part)).await;
        let rest = self.drain.watches_after(part) - self.drain.goaway_after(part);
        let ending = part.ending.clone();
        // A task of its own: it outlives the connection's HTTP/1.1 half when that was upgraded.
        tokio::spawn(async move {
            tokio::select! {
                () = ending.cancelled() => {}
                () = tokio::time::sleep(rest) => ending.cancel(),
            }
        });
    }
}

fn http_builder(options: &ListenerOptions) -> http1::Builder {
    let mut http = http1::Builder::new();
    let head = usize::try_from(options.header_bytes_max).unwrap_or(usize::MAX);
    http.header_read_timeout(options.http1_idle_timeout)
        .half_close(false)
        .max_buf_size(head)
        .max_headers(options.header_count_max);
    http
}

/// What is known of a connection of HTTP/1.1.
#[derive(Default)]
struct Watched {
    seen_request: AtomicBool,
    first_request: Notify,
    /// The last request was of HTTP/1.0, which hyper goes by in what it says next.
    is_old: AtomicBool,
}

/// When a connection has to be told to leave, and whether it was.
struct Leave<'a> {
    paced: Pin<Box<dyn Future<Output = ()> + Send + 'a>>,
    is_leaving: bool,
}

/// A connection that has, or may soon have, something to do.
struct Awake<'a> {
    /// There until it is parked.
    serving: Option<Http>,
    facts: &'a Connection,
    watched: &'a Watched,
    parking: &'a Parking,
}

impl Awake<'_> {
    fn leave(&mut self) {
        if let Some(serving) = &mut self.serving {
            Pin::new(serving).graceful_shutdown();
        }
    }

    /// Ready when it is over, or with what is to be parked.
    fn poll(
        &mut self,
        nap: &mut Nap,
        cx: &mut Context<'_>,
    ) -> Poll<Option<(Stream, PerConnection)>> {
        let Some(serving) = &mut self.serving else {
            return Poll::Ready(None);
        };
        if let Poll::Ready(over) = Pin::new(serving).poll(cx) {
            if let Err(error) = over {
                tracing::debug!(peer = %self.facts.peer, %error, "connection broke");
            }
            return Poll::Ready(None);
        }
        let may_rest = self.watched.seen_request.load(Ordering::Relaxed)
            && !self.watched.is_old.load(Ordering::Relaxed);
        if !may_rest || nap.poll_due(self.parking, cx).is_pending() {
            return Poll::Pending;
        }
        self.poll_park(cx)
    }

    /// Takes the stream out of hyper's connection, which waits for a head and has nothing else to
    /// do: told to leave it ends at once, and reads and writes nothing.
    fn poll_park(&mut self, cx: &mut Context<'_>) -> Poll<Option<(Stream, PerConnection)>> {
        self.parking.begin();
        self.leave();
        let over = self
            .serving
            .as_mut()
            .map(|serving| Pin::new(serving).poll(cx));
        if over.is_some_and(|over| over.is_pending()) {
            self.parking.end(); // it was not at rest after all, and closes when it is
            return Poll::Pending;
        }
        let parts = self.serving.take().and_then(Http::into_parts);
        Poll::Ready(parts.map(|parts| {
            let mut stream = parts.io.into_inner();
            stream.put_back(parts.read_buf);
            (stream, parts.service)
        }))
    }
}

/// hyper's view of the handler.
struct PerConnection {
    handler: Handler,
    facts: Arc<Connection>,
    watched: Arc<Watched>,
    parking: Arc<Parking>,
}

impl Service<Request<Incoming>> for PerConnection {
    type Response = Response<Spooned>;
    type Error = Infallible;
    type Future = Answering;

    fn call(&self, request: Request<Incoming>) -> Answering {
        if !self.watched.seen_request.load(Ordering::Relaxed) {
            self.watched.seen_request.store(true, Ordering::Relaxed);
            self.watched.first_request.notify_one();
        }
        let is_old = request.version() < Version::HTTP_11;
        self.watched.is_old.store(is_old, Ordering::Relaxed);
        // What comes after a request for a tunnel is looked at by nobody.
        let asks_tunnel = request.version() <= Version::HTTP_11
            && (request.headers().contains_key(UPGRADE) || request.method() == Method::CONNECT);
        let mut request = request.map(Body::from);
        request.extensions_mut().insert(Arc::clone(&self.facts));
        Answering {
            answer: self.handler.clone().oneshot(request),
            asks_tunnel,
            parking: Arc::clone(&self.parking),
        }
    }
}

type Answer =
    Oneshot<BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>, Request<Body>>;

pin_project_lite::pin_project! {
    /// A request being answered.
    struct Answering {
        #[pin]
        answer: Answer,
        asks_tunnel: bool,
        parking: Arc<Parking>,
    }
}

impl Future for Answering {
    type Output = Result<Response<Spooned>, Infallible>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let mut answer = this.answer.poll(cx);
        if let (Poll::Ready(Ok(response)), true) = (&mut answer, *this.asks_tunnel)
            && response.status() != StatusCode::SWITCHING_PROTOCOLS
        {
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(CONNECTION, close);
        }
        answer.map_ok(|response| {
            let parking = Arc::clone(this.parking);
            response.map(|body| Spooned { body, parking })
        })
    }
}
