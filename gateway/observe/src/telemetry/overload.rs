//! The metrics of overload protection, read from it at each scrape.

use std::sync::Arc;

use opentelemetry::metrics::Meter;

use super::gauges::{Reading, register_one};
use super::names;

/// A metric of overload protection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OverloadMetric {
    /// Whether a cluster is overloaded.
    Active,
    /// The limit of an endpoint.
    Limit,
    /// The seats in use at an endpoint.
    InUse,
    /// The queue of a lane.
    Waiting,
    /// Requests of a lane that had to wait.
    Queued,
    /// Requests of a lane that were rejected.
    Rejected,
    /// Requests of a lane that would have had to wait, in observe mode.
    WouldQueue,
    /// Requests of a lane that would have been rejected, in observe mode.
    WouldReject,
    /// The size of etcd's database file.
    EtcdSize,
    /// The configured quota of etcd.
    EtcdQuota,
    /// The time until etcd is full.
    EtcdUntilFull,
    /// Clients whose writes are held back.
    EtcdHeld,
    /// Writes that were held back.
    EtcdRejected,
    /// Writes that would have been held back, in observe mode.
    EtcdWouldReject,
}

/// Returns the current values of a metric.
pub type OverloadSource = Arc<dyn Fn(OverloadMetric) -> Vec<Reading> + Send + Sync>;

pub(super) fn register(meter: &Meter, source: &OverloadSource) {
    for (metric, name) in [
        (OverloadMetric::Active, names::OVERLOAD_ACTIVE),
        (OverloadMetric::Limit, names::OVERLOAD_LIMIT),
        (OverloadMetric::InUse, names::OVERLOAD_IN_USE),
        (OverloadMetric::Waiting, names::OVERLOAD_WAITING),
        (OverloadMetric::Queued, names::OVERLOAD_QUEUED),
        (OverloadMetric::Rejected, names::OVERLOAD_REJECTED),
        (OverloadMetric::WouldQueue, names::OVERLOAD_WOULD_QUEUE),
        (OverloadMetric::WouldReject, names::OVERLOAD_WOULD_REJECT),
        (OverloadMetric::EtcdSize, names::ETCD_SIZE),
        (OverloadMetric::EtcdQuota, names::ETCD_QUOTA),
        (OverloadMetric::EtcdUntilFull, names::ETCD_UNTIL_FULL),
        (OverloadMetric::EtcdHeld, names::ETCD_HELD),
        (OverloadMetric::EtcdRejected, names::ETCD_REJECTED),
        (OverloadMetric::EtcdWouldReject, names::ETCD_WOULD_REJECT),
    ] {
        let source = Arc::clone(source);
        register_one(meter, name, name.ends_with("_total"), move || {
            source(metric)
        });
    }
}
