//! The limit of a listener's connections.
//!
//! Over HTTP/1.1, each watch occupies a connection. The last ones are therefore kept for short
//! requests, so that a node can always connect to renew its Lease.

use std::sync::Arc;

use http::Request;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::bounds::Bound;
use sluice_core::status::{Refusal, Stage};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// An eighth of the default limit is more than one connection for each of 5,000 nodes.
const RESERVE_DIVISOR: usize = 8;

pub(super) struct Slots {
    free: Arc<Semaphore>,
    max: usize,
}

impl Slots {
    pub(super) fn new(max: usize) -> Self {
        Slots {
            free: Arc::new(Semaphore::new(max)),
            max,
        }
    }

    /// Waits until another connection may be accepted.
    pub(super) async fn take(&self) -> Option<OwnedSemaphorePermit> {
        let is_full = self.free.available_permits() == 0;
        let _at_bound = is_full.then(|| Bound::ClientConnections.hold(self.max));
        Arc::clone(&self.free).acquire_owned().await.ok()
    }

    /// The error for an HTTP/1.1 request that would keep one of the last connections.
    pub(super) fn refusal<B>(&self, request: &Request<B>) -> Option<Refusal> {
        let reserve = self.max / RESERVE_DIVISOR;
        if self.free.available_permits() >= reserve {
            return None;
        }
        let info = RequestInfo::parse(request.method(), request.uri(), request.headers()).ok()?;
        // A tunnel gives its slot back, and has a limit of its own.
        if !info.is_long_running() || info.is_upgrade() {
            return None;
        }
        Bound::Http1Watches.hit(self.max - reserve);
        let message = "the gateway keeps its last client connections for short requests; retry later, or use HTTP/2";
        // An informer backs off by itself, but only after ten retries if it gets this header.
        let seconds = (!info.is_watch()).then_some(1);
        Some(Refusal::too_many_requests(Stage::Request, message, seconds))
    }
}
