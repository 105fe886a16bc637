//! The metrics of recycle bins, read from them at each scrape.

use std::sync::Arc;

use opentelemetry::metrics::Meter;

use super::gauges::{Reading, register_one};
use super::names;

/// A metric of recycle bins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BinMetric {
    /// Objects that were saved.
    SavedObjects,
    /// Deletions that were not saved completely.
    Failures,
    /// Batches that were removed for space.
    EvictedBatches,
    /// Disk space in use.
    Bytes,
}

/// Returns the current values of a metric.
pub type BinSource = Arc<dyn Fn(BinMetric) -> Vec<Reading> + Send + Sync>;

pub(super) fn register(meter: &Meter, source: &BinSource) {
    for (metric, name) in [
        (BinMetric::SavedObjects, names::BIN_SAVED_OBJECTS),
        (BinMetric::Failures, names::BIN_FAILURES),
        (BinMetric::EvictedBatches, names::BIN_EVICTED_BATCHES),
        (BinMetric::Bytes, names::BIN_BYTES),
    ] {
        let source = Arc::clone(source);
        register_one(meter, name, metric != BinMetric::Bytes, move || {
            source(metric)
        });
    }
}
