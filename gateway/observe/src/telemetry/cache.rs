//! The metrics of the watch cache, read from it at each scrape.

use std::sync::Arc;

use opentelemetry::metrics::Meter;

use super::gauges::{Reading, register_one};
use super::names;

/// A metric of the watch cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CacheMetric {
    /// Reads of cached resources, by result.
    Requests,
    /// Whether a feed is ready.
    Ready,
    /// Objects of a feed.
    Objects,
    /// Memory of a feed.
    Bytes,
    /// How long a feed has been behind.
    Lag,
    /// Open watches of a feed.
    Watchers,
    /// Watches that were closed for being too slow.
    SlowWatches,
    /// Lists of a feed after its first.
    Relists,
    /// Times that a feed differed from its source.
    Mismatches,
    /// Reads that were allowed without a review.
    AllowedLocally,
    /// Access reviews for reads.
    Reviews,
    /// Whether local authorization is suspended because an apiserver decided differently.
    AuthorizationFallback,
    /// Renewals of node Leases, by result.
    LeaseRenewals,
    /// Comparisons with an apiserver's response, in observe mode.
    Comparisons,
    /// Those that found a difference.
    Differences,
}

/// Returns the current values of a metric.
pub type CacheSource = Arc<dyn Fn(CacheMetric) -> Vec<Reading> + Send + Sync>;

pub(super) fn register(meter: &Meter, source: &CacheSource) {
    for (metric, name) in [
        (CacheMetric::Requests, names::CACHE_REQUESTS),
        (CacheMetric::Ready, names::CACHE_READY),
        (CacheMetric::Objects, names::CACHE_OBJECTS),
        (CacheMetric::Bytes, names::CACHE_BYTES),
        (CacheMetric::Lag, names::CACHE_LAG),
        (CacheMetric::Watchers, names::CACHE_WATCHERS),
        (CacheMetric::SlowWatches, names::CACHE_SLOW_WATCHES),
        (CacheMetric::Relists, names::CACHE_RELISTS),
        (CacheMetric::Mismatches, names::CACHE_MISMATCHES),
        (CacheMetric::AllowedLocally, names::CACHE_ALLOWED_LOCALLY),
        (CacheMetric::LeaseRenewals, names::CACHE_LEASE_RENEWALS),
        (CacheMetric::Reviews, names::CACHE_REVIEWS),
        (CacheMetric::Comparisons, names::CACHE_COMPARISONS),
        (CacheMetric::Differences, names::CACHE_DIFFERENCES),
        (
            CacheMetric::AuthorizationFallback,
            names::CACHE_AUTHORIZATION_FALLBACK,
        ),
    ] {
        let source = Arc::clone(source);
        register_one(meter, name, name.ends_with("_total"), move || {
            source(metric)
        });
    }
}
