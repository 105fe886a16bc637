//! The HTTP/1.1 of clients, spoken by hyper, whose connection is there only while it has work.
//!
//! ```text
//!   TLS -> guard, strict -> at rest until a request is there -> awake: hyper -> service -> handler
//!   TLS <- guard <--------- parking, after a second without one <- hyper <- spooned <- body
//! ```
//! Bounds: a head's size and time, the time between requests, what waits to be written. It must not
//! know what is asked.

mod awake;
mod guard;
mod parking;
mod service;
mod spooned;
mod strict;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use sluice_core::context::Connection;
use sluice_core::runtime::clock;
use sluice_core::runtime::drain::Carries;
use tokio::net::TcpStream;
use tokio::time::{timeout, timeout_at};
use tokio_rustls::server::TlsStream;

use super::ListenerOptions;
use super::connection::{Life, Serving};
use awake::Awake;
use guard::Guarded;
use parking::{HeadTimer, Nap, Parking};
use service::{PerConnection, Watched};

/// Boxed: a future keeps room for each place that a value is moved through.
type Stream = Box<Guarded<TlsStream<TcpStream>>>;

/// When a connection has to be told to leave, and whether it was.
struct Leave<'a> {
    paced: Pin<Box<dyn Future<Output = ()> + Send + 'a>>,
    is_leaving: bool,
}

/// Why a rest is over.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Waking {
    Due,
    /// A content has not come in time; its request is handed on to be refused and audited.
    Overdue,
}

impl Serving {
    pub(super) fn http1(&self, stream: TlsStream<TcpStream>, facts: Arc<Connection>) -> Life<'_> {
        let parking = Arc::new(Parking::default());
        let stream = Guarded::new(stream, &self.options, Arc::clone(&parking));
        Box::pin(self.rest_and_wake(Box::new(stream), parking, facts))
    }

    async fn rest_and_wake(
        &self,
        mut stream: Stream,
        parking: Arc<Parking>,
        facts: Arc<Connection>,
    ) {
        let watched = Arc::new(Watched::default());
        let mut http = builder(&self.options);
        http.timer(HeadTimer(Arc::clone(&parking)));
        let mut service = PerConnection {
            handler: self.handler.clone(),
            facts: Arc::clone(&facts),
            watched: Arc::clone(&watched),
            parking: Arc::clone(&parking),
            is_overdue: false.into(),
        };
        let mut leave = Leave {
            paced: Box::pin(self.drain.paced(&facts.drain, Carries::Sessions)),
            is_leaving: false,
        };
        let first_by = clock::now() + self.options.first_request_timeout;
        let mut patience = first_by;
        while let Some(waking) = self.rest(&mut stream, patience, &mut leave).await {
            service.is_overdue.set(waking == Waking::Overdue);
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

    /// Waits for something to do; none when the connection is cut or broken. What it is, the end of
    /// the stream or of the time for a head included, hyper finds for itself.
    async fn rest(
        &self,
        stream: &mut Stream,
        patience: Instant,
        leave: &mut Leave<'_>,
    ) -> Option<Waking> {
        let request = async {
            let head = timeout_at(patience.into(), poll_fn(|cx| stream.poll_head(cx))).await;
            if !head.unwrap_or(Ok(false)).ok()? {
                return Some(Waking::Due);
            }
            let content = poll_fn(|cx| stream.poll_content(cx));
            match timeout(self.options.content_timeout, content).await {
                Ok(read) => read.ok().map(|()| Waking::Due),
                Err(_) => Some(Waking::Overdue),
            }
        };
        tokio::select! {
            biased; // a request first, as when awake
            waking = request => waking,
            () = self.drain.cut() => None,
            () = &mut leave.paced, if !leave.is_leaving => {
                leave.is_leaving = true;
                Some(Waking::Due)
            }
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
                over = poll_fn(|cx| awake.poll(&mut nap, cx)) => return over,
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
}

fn builder(options: &ListenerOptions) -> http1::Builder {
    let mut http = http1::Builder::new();
    let head = usize::try_from(options.header_bytes_max).unwrap_or(usize::MAX);
    http.header_read_timeout(options.http1_idle_timeout)
        .half_close(false)
        .max_buf_size(head)
        .max_headers(options.header_count_max);
    http
}
