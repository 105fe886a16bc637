//! Whether this gateway can serve its clients now, and if not, why.
//!
//! A load balancer sends clients past a gateway that says it cannot, so only the gateway's own state
//! counts. Rules, trips and load shedding do not, and neither does the health of the apiservers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sluice_core::runtime::Drain;

/// Why clients are better off at another gateway, or at an apiserver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("this gateway is shutting down")]
    Stopping,
    /// They reject its credential, or its right to act for users.
    #[error("the apiservers do not accept this gateway")]
    Rejected,
    #[error("this gateway's serving certificate has expired")]
    CertificateExpired,
}

/// Cheap to clone and to ask. The monitors in `bootstrap` keep it current.
#[derive(Clone, Debug, Default)]
pub(crate) struct Serving {
    drain: Drain,
    found: Arc<Found>,
}

#[derive(Debug, Default)]
struct Found {
    is_rejected: AtomicBool,
    is_expired: AtomicBool,
    is_cut_off: AtomicBool,
}

impl Serving {
    pub(crate) fn new(drain: Drain) -> Self {
        let found = Arc::default();
        Serving { drain, found }
    }

    /// `None` if the gateway can serve, which includes an outage of the apiservers.
    pub(crate) fn obstacle(&self) -> Option<Obstacle> {
        // After a handover, the new process serves the same port.
        if self.drain.is_leaving() && !self.drain.is_handed_over() {
            Some(Obstacle::Stopping)
        } else if self.is_expired() {
            Some(Obstacle::CertificateExpired)
        } else if self.found.is_rejected.load(Ordering::Relaxed) {
            Some(Obstacle::Rejected)
        } else {
            None
        }
    }

    pub(crate) fn is_expired(&self) -> bool {
        self.found.is_expired.load(Ordering::Relaxed)
    }

    /// Whether no apiserver has responded for some seconds. This is no [`Obstacle`], because a
    /// gateway cannot tell its own isolation from an outage of all apiservers.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.found.is_cut_off.load(Ordering::Relaxed)
    }

    pub(crate) fn set_rejected(&self, is_rejected: bool) {
        self.found.is_rejected.store(is_rejected, Ordering::Relaxed);
    }

    pub(crate) fn set_expired(&self, is_expired: bool) {
        self.found.is_expired.store(is_expired, Ordering::Relaxed);
    }

    pub(crate) fn set_cut_off(&self, is_cut_off: bool) {
        self.found.is_cut_off.store(is_cut_off, Ordering::Relaxed);
    }
}
