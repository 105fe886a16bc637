//! When an HTTP/1.1 connection rests, and what its parts tell each other past hyper.
//!
//! hyper's connection holds buffers of 8 KiB and more for each direction as long as it lives, also
//! between two requests. So it is ended quietly once there has been none for a while, and a new one
//! begins over the same stream with the next head. Nobody is told: nothing is read or written by
//! the change.
//!
//! It rests only where nothing is under way, of which there are three witnesses: hyper's timer,
//! which it starts when it begins to wait for a head and drops with the head; the guard, which
//! knows whether a head has begun; and the writer, which knows whether all was sent.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use hyper_util::rt::TokioTimer;
use parking_lot::Mutex;

/// Without a request for so long, a connection rests. Clients that ask one thing after another
/// take milliseconds in between; to begin anew costs some microseconds.
const PARK_AFTER: Duration = Duration::from_secs(1);

/// Content that hyper may have and not have sent: a TLS record.
const FED_MAX: usize = 16 * 1024;

/// What those who handle one connection tell each other; all of them run in its task.
#[derive(Debug, Default)]
pub(super) struct Parking {
    /// Since when a head is waited for, and how long that lasts at most.
    waiting: Mutex<Option<Waiting>>,
    /// When the present wait for a head ends although hyper's began anew.
    inherited: Mutex<Option<Instant>>,
    is_amid_head: AtomicBool,
    is_unsent: AtomicBool,
    /// Bytes of content that hyper got since all was sent.
    fed: AtomicUsize,
    keeps_open: AtomicBool,
    /// A tunnel was granted, and the socket has not been told.
    is_new_tunnel: AtomicBool,
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    since: Instant,
    until: Instant,
}

impl Parking {
    /// What the guard sees of the stream: whether it is somewhere else than between two requests.
    pub(super) fn amid_head(&self, is_amid: bool) {
        self.is_amid_head.store(is_amid, Ordering::Relaxed);
    }

    /// Whether something written may not have left yet.
    pub(super) fn unsent(&self, is_unsent: bool) {
        self.is_unsent.store(is_unsent, Ordering::Relaxed);
    }

    pub(super) fn grant_tunnel(&self) {
        self.is_new_tunnel.store(true, Ordering::Relaxed);
    }

    /// Yes once, after a tunnel was granted.
    pub(super) fn take_tunnel(&self) -> bool {
        self.is_new_tunnel.swap(false, Ordering::Relaxed)
    }

    pub(super) fn feed(&self, bytes: usize) {
        self.fed.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Whether hyper has to send what it has before it gets more.
    pub(super) fn is_fed(&self) -> bool {
        self.fed.load(Ordering::Relaxed) >= FED_MAX
    }

    /// All was sent; whether content has waited for that.
    pub(super) fn flushed(&self) -> bool {
        self.fed.swap(0, Ordering::Relaxed) >= FED_MAX
    }

    /// Whether the stream stays open although hyper closes it.
    pub(super) fn keeps_open(&self) -> bool {
        self.keeps_open.load(Ordering::Relaxed)
    }

    /// From when on the connection may rest; `None` while it is busy.
    pub(super) fn due(&self) -> Option<Instant> {
        let is_busy =
            self.is_amid_head.load(Ordering::Relaxed) || self.is_unsent.load(Ordering::Relaxed);
        let waiting = *self.waiting.lock();
        waiting
            .filter(|_| !is_busy)
            .map(|waiting| waiting.since + PARK_AFTER)
    }

    /// From here on hyper's end is not the stream's.
    pub(super) fn begin(&self) {
        *self.inherited.lock() = self.waiting.lock().map(|waiting| waiting.until);
        self.keeps_open.store(true, Ordering::Relaxed);
    }

    /// When whoever says nothing is given up.
    pub(super) fn patience(&self) -> Option<Instant> {
        *self.inherited.lock()
    }

    /// hyper has the stream to itself again.
    pub(super) fn end(&self) {
        self.keeps_open.store(false, Ordering::Relaxed);
    }
}

/// Tells of hyper's waits for a head, the only thing its server has a timer for.
pub(super) struct HeadTimer(pub(super) Arc<Parking>);

impl Timer for HeadTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        let inherited = self.0.inherited.lock().take();
        let until = inherited.map_or(deadline, |earlier| earlier.min(deadline));
        let since = self.now();
        *self.0.waiting.lock() = Some(Waiting { since, until });
        Box::pin(HeadWait {
            sleep: tokio::time::sleep_until(until.into()),
            parking: Arc::clone(&self.0),
        })
    }

    fn now(&self) -> Instant {
        TokioTimer::new().now()
    }
}

pin_project_lite::pin_project! {
    /// One wait for a head. It ends with the head, or with patience.
    struct HeadWait {
        #[pin]
        sleep: tokio::time::Sleep,
        parking: Arc<Parking>,
    }

    impl PinnedDrop for HeadWait {
        fn drop(this: Pin<&mut Self>) {
            *this.parking.waiting.lock() = None;
        }
    }
}

impl Future for HeadWait {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.project().sleep.poll(cx)
    }
}

impl Sleep for HeadWait {}

/// Wakes a connection when it may rest. Set once a second at most, however many requests come.
pub(super) struct Nap {
    timer: Pin<Box<tokio::time::Sleep>>,
    is_set: bool,
}

impl Nap {
    pub(super) fn new() -> Self {
        Nap {
            timer: Box::pin(tokio::time::sleep(PARK_AFTER)),
            is_set: false,
        }
    }

    /// Ready when it is time to rest. To be polled after hyper was, which may change that.
    pub(super) fn poll_due(&mut self, parking: &Parking, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let Some(due) = parking.due() else {
                return Poll::Pending; // whoever is busy comes by again
            };
            if !self.is_set {
                self.timer.as_mut().reset(due.into());
                self.is_set = true;
            }
            ready!(self.timer.as_mut().poll(cx));
            self.is_set = false;
            if due <= tokio::time::Instant::now().into_std() {
                return Poll::Ready(());
            }
        }
    }
}
