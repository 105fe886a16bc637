//! Metrics, logs and traces. A metric is named where it is registered, and `gateway/METRICS.md`
//! describes it; a test compares the two.
//!
//! Instruments are OpenTelemetry's, read as Prometheus text. No user name is a label: who does what
//! is in the profiles. Labels come from closed sets, so that no caller can make series.

mod bin;
mod cache;
mod collector;
mod credentials;
mod environment;
mod gauges;
mod guards;
mod help;
mod incident;
mod log_queue;
mod logs;
mod overload;
mod process;
mod profiles;
mod replica;
mod requests;
mod resources;
mod span_queue;
mod traces;

use opentelemetry::KeyValue;
use opentelemetry::metrics::{Meter, MeterProvider as _};
use opentelemetry_sdk::metrics::SdkMeterProvider;
use prometheus::TextEncoder;

pub use bin::{BinMetric, BinSource};
pub use cache::{CacheMetric, CacheSource};
pub use collector::CollectorFault;
pub use credentials::{CredentialMetric, CredentialSource};
pub use gauges::{Gauge, GaugeSource, Reading};
pub use guards::{GuardMetric, GuardSource};
pub use incident::IncidentMetric;
pub use log_queue::{flush_logs, log_fatal};
pub use logs::{LogFormat, init as init_logs};
pub use overload::{OverloadMetric, OverloadSource};
#[doc(hidden)]
pub use process::{revision, set_revision};
pub use requests::{RequestMetrics, ServedAs, Serving};
pub use traces::{RequestSpan, TraceFault, TraceOptions, Traces};

#[cfg(test)]
mod tests;

/// Why metrics cannot be set up or encoded.
#[derive(Debug, thiserror::Error)]
#[error("metrics cannot be set up: {0}")]
pub struct TelemetryError(String);

/// All instruments, and their text.
pub struct Telemetry {
    registry: prometheus::Registry,
    provider: SdkMeterProvider,
    meter: Meter,
}

impl Telemetry {
    /// Sets up a registry of its own; nothing is global.
    ///
    /// # Errors
    /// When the exporter refuses its registry.
    pub fn new() -> Result<Self, TelemetryError> {
        let registry = prometheus::Registry::new();
        let exporter = opentelemetry_prometheus::exporter()
            .with_registry(registry.clone())
            .scope_info_enabled(false)
            .without_target_info()
            .without_counter_suffixes()
            .without_units()
            .build()
            .map_err(|e| TelemetryError(e.to_string()))?;
        let provider = SdkMeterProvider::builder()
            .with_reader(exporter)
            .with_view(requests::view)
            .build();
        let meter = provider.meter("sluice");
        Ok(Telemetry {
            registry,
            provider,
            meter,
        })
    }

    /// The instruments of requests.
    #[must_use]
    pub fn requests(&self) -> RequestMetrics {
        RequestMetrics::new(&self.meter)
    }

    /// Makes sure that a cluster has its error counter, so that its first errors are an increase.
    pub fn start_cluster(&self, name: &str) {
        let errors = self.meter.u64_counter(requests::SERVER_ERRORS).build();
        errors.add(0, &[KeyValue::new("cluster", name.to_owned())]);
    }

    /// Adds the metrics of this process, its build, and its certificates and token reviews.
    pub fn observe_process(&self, credentials: CredentialSource) {
        process::register(&self.meter);
        credentials::register(&self.meter, credentials);
    }

    /// Adds gauges that are read at each scrape.
    pub fn observe(&self, source: GaugeSource) {
        gauges::register_all(&self.meter, gauges::METRICS, &source);
    }

    /// As [`Telemetry::observe`], for the watch cache.
    pub fn observe_cache(&self, source: CacheSource) {
        gauges::register_all(&self.meter, cache::METRICS, &source);
    }

    /// As [`Telemetry::observe`], for overload protection.
    pub fn observe_overload(&self, source: OverloadSource) {
        gauges::register_all(&self.meter, overload::METRICS, &source);
    }

    /// As [`Telemetry::observe`], for recycle bins.
    pub fn observe_bins(&self, source: BinSource) {
        gauges::register_all(&self.meter, bin::METRICS, &source);
    }

    /// As [`Telemetry::observe`], for guards.
    pub fn observe_guards(&self, source: GuardSource) {
        gauges::register_all(&self.meter, guards::METRICS, &source);
    }

    /// Adds the metrics of client profiles.
    pub fn observe_profiles(&self, profiles: &crate::profile::Profiles) {
        profiles::register(&self.meter, profiles);
    }

    /// Everything in Prometheus' text format.
    ///
    /// # Errors
    /// When it cannot be encoded, which no registered value should cause.
    pub fn text(&self) -> Result<String, TelemetryError> {
        self.text_of_clusters(|_| true)
    }

    /// As [`Telemetry::text`], without the series of clusters that no longer exist. OpenTelemetry
    /// cannot remove a series from its instrument.
    ///
    /// # Errors
    /// As [`Telemetry::text`].
    #[doc(hidden)]
    pub fn text_of_clusters(
        &self,
        exists: impl Fn(&str) -> bool,
    ) -> Result<String, TelemetryError> {
        let mut families = self.registry.gather();
        families.retain_mut(|family| {
            family.mut_metric().retain(|series| {
                let mut labels = series.get_label().iter();
                let cluster = labels.find(|label| label.name() == "cluster");
                // The listeners' certificates have an empty one.
                cluster.is_none_or(|label| label.value().is_empty() || exists(label.value()))
            });
            !family.get_metric().is_empty()
        });
        for family in families.iter_mut().filter(|it| it.help().is_empty()) {
            family.set_help(help::of(family.name()).to_owned());
        }
        TextEncoder::new()
            .encode_to_string(&families)
            .map_err(|e| TelemetryError(e.to_string()))
    }

    /// Ends the collection.
    pub fn close(&self) {
        if let Err(error) = self.provider.shutdown() {
            tracing::debug!(%error, "metrics were closed already");
        }
    }
}
