//! Records when the peer of a connection was last known to be alive.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

/// When the peer last sent something, or made space in a full socket. Other writes prove nothing,
/// because the kernel also accepts them for a dead peer.
#[derive(Clone)]
pub(crate) struct Activity(Arc<Mutex<Instant>>);

impl Activity {
    pub(crate) fn new() -> Self {
        Activity(Arc::new(Mutex::new(Instant::now())))
    }

    pub(crate) fn record(&self) {
        *self.0.lock() = Instant::now();
    }

    pub(crate) fn last(&self) -> Instant {
        *self.0.lock()
    }
}
