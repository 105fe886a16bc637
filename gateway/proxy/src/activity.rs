//! Records the signs that the peer of a connection is alive.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Shared by a connection's socket, its responses and its ping timer.
#[derive(Clone)]
pub(crate) struct Activity(Arc<Mutex<Times>>);

struct Times {
    last_active: Instant,
    download_started: Option<Instant>,
}

impl Activity {
    pub(crate) fn new() -> Self {
        Activity(Arc::new(Mutex::new(Times {
            last_active: Instant::now(),
            download_started: None,
        })))
    }

    /// The peer has sent something, or made space in a full socket. Other writes prove nothing,
    /// because the kernel also accepts them for a dead peer.
    pub(crate) fn record(&self) {
        self.0.lock().last_active = Instant::now();
    }

    /// A large response has begun. The peer may read it from the kernels' buffers without any sign.
    pub(crate) fn record_download(&self) {
        self.0.lock().download_started = Some(Instant::now());
    }

    /// When the peer has been inactive for `interval`, and its last download has had `download_time`.
    pub(crate) fn silent_at(&self, interval: Duration, download_time: Duration) -> Instant {
        let times = self.0.lock();
        let inactive_at = times.last_active + interval;
        match times.download_started {
            Some(started) => inactive_at.max(started + download_time),
            None => inactive_at,
        }
    }
}
