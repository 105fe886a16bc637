//! The listener's counters for `/metrics`.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use super::metrics::Checked;
use super::probes::Probe;

/// The counters are independent, and use relaxed ordering.
#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) ranges: Count,
    pub(crate) range_streams: Count,
    pub(crate) puts: Count,
    pub(crate) deletes: Count,
    pub(crate) txns: Count,
    pub(crate) watch_streams: Gauge,
    pub(crate) watch_streams_opened: Count,
    pub(crate) watchers: Gauge,
    pub(crate) connections: Gauge,
    pub(crate) events: Count,
    pub(crate) progress_pushed: Count,
    pub(crate) leases_granted: Count,
    pub(crate) leases_revoked: Count,
    pub(crate) leases_renewed: Count,
    /// Bytes received, after TLS decryption and including plain HTTP requests.
    pub(crate) received: Count,
    /// Bytes sent, counted likewise.
    pub(crate) sent: Count,
    /// Successful `/health` responses.
    pub(crate) healthy: Count,
    /// Failed `/health` responses.
    pub(crate) unhealthy: Count,
    /// The liveness checks, followed by the readiness checks.
    pub(crate) checks: [Checked; 5],
}

impl Counters {
    pub(crate) fn checked(&self, probe: Probe, name: &str, is_healthy: bool) {
        let before = match probe {
            Probe::Live => 0,
            Probe::Ready => Probe::Live.checks().len(),
        };
        let place = probe.checks().iter().position(|one| *one == name);
        let counts = place.and_then(|place| self.checks.get(before + place));
        if let Some(counts) = counts {
            counts.add(is_healthy);
        }
    }
}

/// A monotonic counter.
#[derive(Default)]
pub(crate) struct Count(AtomicU64);

impl Count {
    pub(crate) fn add(&self, n: usize) {
        self.0.fetch_add(n as u64, Ordering::Relaxed);
    }

    /// Adds one, and returns the previous value.
    pub(crate) fn next(&self) -> u64 {
        self.0.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A value that goes up and down.
#[derive(Default)]
pub(crate) struct Gauge(AtomicI64);

impl Gauge {
    pub(crate) fn up(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn down(&self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }
}
