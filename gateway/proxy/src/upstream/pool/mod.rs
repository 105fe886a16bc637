//! The pooled HTTP/2 connections to one endpoint.
//!
//! Streams beyond the endpoint's limit would queue inside a connection, so the pool counts them and
//! opens another connection when all are full. Using few connections is deliberate, because it
//! improves write batching. A connection leaves the pool when it closes, gets GOAWAY, or its
//! credentials are replaced; its streams run to completion. Bounds: [`CONNECTIONS_MAX`], the
//! process's `quota`, and the connect timeout for waiting.
//!
//! A request prefers connections of its own worker (runtime). If those are full, it uses another
//! worker's at once and starts a connect for later requests, so no worker waits or fails while
//! another has capacity.

pub(super) mod connect;
pub(super) mod credentials;
pub(super) mod dial;
pub(super) mod http2;
pub(super) mod io;
pub(super) mod replay;
pub(super) mod resolve;
pub(super) mod send;
pub(super) mod window;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use arc_swap::ArcSwap;
use http::{Request, Response};
use hyper::body::Incoming;
use parking_lot::Mutex;
use sluice_core::runtime::workers::{self, WorkerId};
use tokio::sync::Notify;

use self::connect::{Address, ConnectError, Connector};
use self::http2::{Http2, Http2Driver};
use self::send::{SendBody, SendFailure};
use self::window::Window;
use super::quota::{self, Permit};

/// Connections per endpoint. With kube-apiserver's default of 100 streams, this is 25,600 streams,
/// more than one apiserver serves.
const CONNECTIONS_MAX: usize = 256;

/// The assumed stream limit of a new connection, for deciding how many to open for the waiters.
const STREAMS_EXPECTED: usize = 100;

/// How a pool's connections count against the process's quota.
#[derive(Clone, Copy)]
pub(super) enum Metering {
    /// Not at all: they use the descriptors that are reserved for the gateway.
    Exempt,
    /// An empty pool may always open one, so that other pools cannot make its endpoint unreachable.
    AtLeastOne,
    /// Without that exception, for pools that a client can empty while it keeps its streams.
    Strict,
}

/// The connections to one endpoint.
pub(crate) struct Pool {
    inner: Arc<Inner>,
}

struct Inner {
    window: Window,
    metering: Metering,
    connections: ArcSwap<Vec<Arc<Pooled>>>,
    opening: Mutex<Opening>,
    waiters: AtomicUsize,
    changed: Notify,
    opened: AtomicU64,
    /// The pool has been dropped.
    is_shut: AtomicBool,
}

/// The state of connects. Its lock also guards changes of the connection list.
#[derive(Default)]
struct Opening {
    in_progress: usize,
    /// The total of failed connects. A waiter gives up when one fails after it began to wait.
    failures: u64,
    last_failure: Option<ConnectError>,
    /// `failures` at the last sweep. After a newer failure, connections are opened only for
    /// waiters.
    failures_swept: u64,
}

/// One connection.
struct Pooled {
    sender: Http2,
    /// Where its driver runs.
    worker: WorkerId,
    generation: u64,
    in_flight: AtomicUsize,
    streams_max: AtomicUsize,
    is_closed: AtomicBool,
    was_used: AtomicBool,
    pool: Arc<Inner>,
}

/// A stream slot on a connection; released on drop.
pub(crate) struct Lease {
    connection: Arc<Pooled>,
    window: Option<Permit>,
}

impl Pool {
    pub(super) fn new(window: Window, metering: Metering) -> Self {
        let inner = Arc::new(Inner {
            window,
            metering,
            connections: ArcSwap::default(),
            opening: Mutex::default(),
            waiters: AtomicUsize::new(0),
            changed: Notify::new(),
            opened: AtomicU64::new(0),
            is_shut: AtomicBool::new(false),
        });
        Pool { inner }
    }

    /// Takes a stream slot, opening a connection if necessary.
    pub(crate) async fn lease(
        &self,
        to: &Arc<Address>,
        connector: &Arc<Connector>,
    ) -> Result<Lease, ConnectError> {
        if let Some(lease) = self.inner.take(connector.generation) {
            if lease.connection.worker != workers::here() {
                self.inner.open_for_lane(to, connector);
            }
            return Ok(lease);
        }
        self.lease_slowly(to, connector).await
    }

    /// Cancel-safe: a connection opened for a cancelled request stays in the pool.
    async fn lease_slowly(
        &self,
        to: &Arc<Address>,
        connector: &Arc<Connector>,
    ) -> Result<Lease, ConnectError> {
        to.resolver.first_lookup().await;
        let inner = &self.inner;
        let waiting = Waiting::new(inner);
        let failures_before = inner.opening.lock().failures;
        let deadline = tokio::time::Instant::now() + connector.timeout;
        loop {
            let mut changed = std::pin::pin!(inner.changed.notified());
            changed.as_mut().enable();
            if let Some(lease) = inner.take(connector.generation) {
                return Ok(lease);
            }
            if let Err(error) = inner.open_enough(to, connector, failures_before) {
                // The last connection that the quota allows may have just become ready.
                return inner.take(connector.generation).ok_or(error);
            }
            if tokio::time::timeout_at(deadline, changed).await.is_err() {
                drop(waiting);
                return match inner.take(connector.generation) {
                    Some(lease) => Ok(lease),
                    None => Err(ConnectError::Timeout(connector.timeout)),
                };
            }
        }
    }

    /// Connections that can be used.
    pub(crate) fn len(&self) -> usize {
        self.inner.connections.load().len()
    }

    /// Connections opened since the beginning.
    pub(crate) fn opened(&self) -> u64 {
        self.inner.opened.load(Ordering::Relaxed)
    }

    /// Drops connections of other generations, and all but one of those unused since the last
    /// sweep.
    pub(crate) fn sweep(&self, generation: u64) {
        let inner = &self.inner;
        let mut opening = inner.opening.lock();
        opening.failures_swept = opening.failures;
        let mut kept: Vec<Arc<Pooled>> = Vec::new();
        for connection in inner.connections.load().iter() {
            let is_used = connection.was_used.swap(false, Ordering::Relaxed)
                || connection.in_flight.load(Ordering::Relaxed) > 0;
            let is_closed = connection.is_closed.load(Ordering::Relaxed);
            if connection.generation == generation && !is_closed && (is_used || kept.is_empty()) {
                kept.push(Arc::clone(connection));
            }
        }
        inner.connections.store(Arc::new(kept));
    }
}

impl Drop for Pool {
    /// Connections point back to the list, so it must be emptied. Open streams run to completion.
    fn drop(&mut self) {
        let _guard = self.inner.opening.lock();
        self.inner.is_shut.store(true, Ordering::Relaxed);
        self.inner.connections.store(Arc::default());
    }
}

impl Inner {
    fn take(&self, generation: u64) -> Option<Lease> {
        let connections = self.connections.load();
        let here = workers::here();
        let own = connections.iter().filter(|c| c.worker == here);
        let others = connections.iter().filter(|c| c.worker != here);
        let found = own.chain(others).find(|c| c.take(generation))?;
        Some(Lease {
            connection: Arc::clone(found),
            window: None,
        })
    }

    /// Starts as many connects as the waiters need, unless one has failed since this wait began.
    fn open_enough(
        self: &Arc<Self>,
        to: &Arc<Address>,
        connector: &Arc<Connector>,
        failures_before: u64,
    ) -> Result<(), ConnectError> {
        let mut opening = self.opening.lock();
        if opening.failures > failures_before
            && let Some(failure) = &opening.last_failure
        {
            return Err(failure.clone());
        }
        let wanted = self
            .waiters
            .load(Ordering::Relaxed)
            .div_ceil(STREAMS_EXPECTED);
        let open = self.connections.load().len();
        if open >= CONNECTIONS_MAX {
            return Err(ConnectError::Full(open));
        }
        while opening.in_progress < wanted.min(CONNECTIONS_MAX - open) {
            if !self.open(&mut opening, to, connector) {
                break;
            }
        }
        match opening.in_progress {
            0 => Err(ConnectError::Full(open)),
            _ => Ok(()),
        }
    }

    /// Starts a background connect for the current worker, one at a time.
    #[cold]
    fn open_for_lane(self: &Arc<Self>, to: &Arc<Address>, connector: &Arc<Connector>) {
        let mut opening = self.opening.lock();
        let is_calm = opening.in_progress == 0 && opening.failures == opening.failures_swept;
        // This connection only saves CPU, so it leaves the last descriptors to those that are needed.
        if is_calm
            && quota::CONNECTIONS.is_ample()
            && self.connections.load().len() < CONNECTIONS_MAX
        {
            self.open(&mut opening, to, connector);
        }
    }

    /// Starts a connect. Returns false if the quota is used up.
    fn open(
        self: &Arc<Self>,
        opening: &mut Opening,
        to: &Arc<Address>,
        connector: &Arc<Connector>,
    ) -> bool {
        let permit = match self.metering {
            Metering::Exempt => None,
            Metering::AtLeastOne if opening.in_progress == 0 && self.is_empty(connector) => {
                Some(quota::CONNECTIONS.overdraw())
            }
            Metering::AtLeastOne | Metering::Strict => match quota::CONNECTIONS.try_take() {
                None => return false,
                permit => permit,
            },
        };
        opening.in_progress += 1;
        let inner = Arc::clone(self);
        let (to, connector) = (Arc::clone(to), Arc::clone(connector));
        // A separate task, so that the connection outlives the request that needed it.
        tokio::spawn(async move {
            let opened = connector.http2(&to, inner.window).await;
            inner.finish_opening(opened, to, connector.generation, permit);
        });
        true
    }

    /// Whether no connection can take this connector's requests, even once its streams end.
    fn is_empty(&self, connector: &Connector) -> bool {
        let connections = self.connections.load();
        !connections
            .iter()
            .any(|pooled| pooled.is_usable(connector.generation))
    }

    fn finish_opening(
        self: &Arc<Self>,
        opened: Result<(Http2, Http2Driver), ConnectError>,
        to: Arc<Address>,
        generation: u64,
        permit: Option<Permit>,
    ) {
        let mut opening = self.opening.lock();
        opening.in_progress -= 1;
        match opened {
            Ok(_) if self.is_shut.load(Ordering::Relaxed) => {}
            Ok((sender, driver)) => {
                let connection = Arc::new(Pooled {
                    sender,
                    worker: workers::here(),
                    generation,
                    in_flight: AtomicUsize::new(0),
                    streams_max: AtomicUsize::new(driver.streams_max().unwrap_or(0)),
                    is_closed: AtomicBool::new(false),
                    was_used: AtomicBool::new(true),
                    pool: Arc::clone(self),
                });
                let mut list = self.connections.load().to_vec();
                list.push(Arc::clone(&connection));
                self.connections.store(Arc::new(list));
                self.opened.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(drive(connection, driver, to, permit));
            }
            Err(failure) => {
                opening.failures += 1;
                opening.last_failure = Some(failure);
            }
        }
        drop(opening);
        self.changed.notify_waiters();
    }

    fn remove(&self, gone: &Arc<Pooled>) {
        let _guard = self.opening.lock();
        let mut list = self.connections.load().to_vec();
        list.retain(|connection| !Arc::ptr_eq(connection, gone));
        self.connections.store(Arc::new(list));
        self.changed.notify_waiters();
    }
}

/// Drives the connection, and publishes each change of its stream limit.
async fn drive(
    connection: Arc<Pooled>,
    mut driver: Http2Driver,
    to: Arc<Address>,
    _socket: Option<Permit>,
) {
    // The task must not keep the sender alive: a connection that has left the list ends when its
    // last lease does.
    let weak = Arc::downgrade(&connection);
    let pool = Arc::clone(&connection.pool);
    drop(connection);
    let mut is_leaving = false;
    std::future::poll_fn(|cx| {
        let polled = std::pin::Pin::new(&mut driver).poll(cx);
        if !is_leaving && let Some(connection) = weak.upgrade() {
            if let Some(max) = driver.streams_max() {
                if connection.streams_max.swap(max, Ordering::Relaxed) < max {
                    pool.changed.notify_waiters();
                }
            } else {
                is_leaving = true;
                connection.is_closed.store(true, Ordering::Relaxed);
                pool.remove(&connection);
            }
        }
        polled
    })
    .await;
    to.has_stalled
        .fetch_or(driver.has_stalled, Ordering::Relaxed);
}

impl Pooled {
    fn is_usable(&self, generation: u64) -> bool {
        self.generation == generation && !self.is_closed.load(Ordering::Relaxed)
    }

    fn take(&self, generation: u64) -> bool {
        if !self.is_usable(generation) {
            return false;
        }
        let max = self.streams_max.load(Ordering::Relaxed);
        let more = |n: usize| (n < max).then_some(n + 1);
        let taken = self
            .in_flight
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, more)
            .is_ok();
        if taken && !self.was_used.load(Ordering::Relaxed) {
            self.was_used.store(true, Ordering::Relaxed);
        }
        taken
    }
}

impl Lease {
    /// Keeps the permit for the stream's window until the lease is dropped.
    pub(super) fn holding(mut self, window: Option<Permit>) -> Self {
        self.window = window;
        self
    }

    pub(crate) fn take_window(&mut self) -> Option<Permit> {
        self.window.take()
    }

    /// Sends one request. The lease has to live until the response's body has ended.
    pub(crate) async fn send(
        &self,
        request: Request<SendBody>,
    ) -> Result<Response<Incoming>, SendFailure> {
        let sent = self.connection.sender.send(request).await;
        let is_leaving = matches!(
            sent,
            Err(SendFailure::NeverSent | SendFailure::Refused { is_leaving: true })
        );
        if is_leaving {
            // The driver may not have noticed yet, so keep other requests off the connection.
            self.connection.is_closed.store(true, Ordering::Relaxed);
        }
        sent
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.connection.in_flight.fetch_sub(1, Ordering::Relaxed);
        let pool = &self.connection.pool;
        if pool.waiters.load(Ordering::Relaxed) > 0 {
            pool.changed.notify_one();
        }
    }
}

impl std::fmt::Debug for Lease {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Lease")
    }
}

/// Counts a waiter until dropped.
struct Waiting<'a>(&'a Inner);

impl<'a> Waiting<'a> {
    fn new(inner: &'a Inner) -> Self {
        inner.waiters.fetch_add(1, Ordering::Relaxed);
        Waiting(inner)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiters.fetch_sub(1, Ordering::Relaxed);
    }
}
