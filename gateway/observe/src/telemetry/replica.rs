//! Metrics of a metastore replica. The metastore names them, because its etcd listener has them too.

use super::Telemetry;

impl Telemetry {
    /// Exports what `read` returns: as a counter if `name` ends in `_total`, else as a gauge.
    pub fn observe_replica(
        &self,
        name: &'static str,
        read: impl Fn() -> Option<f64> + Send + Sync + 'static,
    ) {
        let report = move |observer: &dyn opentelemetry::metrics::AsyncInstrument<f64>| {
            if let Some(value) = read() {
                observer.observe(value, &[]);
            }
        };
        if name.ends_with("_total") {
            self.meter
                .f64_observable_counter(name)
                .with_callback(report)
                .build();
        } else {
            self.meter
                .f64_observable_gauge(name)
                .with_callback(report)
                .build();
        }
    }
}
