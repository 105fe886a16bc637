//! Metrics whose values other components already keep. They are read at each scrape.

use std::sync::Arc;

use opentelemetry::KeyValue;
use opentelemetry::metrics::Meter;

/// A counter or gauge that is read from a [`GaugeSource`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Gauge {
    /// Accepted client connections.
    Connections,
    /// Client connections that were dropped, as after a failed handshake.
    ConnectionsGivenUp,
    /// Requests that a rule admitted.
    RuleAdmitted,
    /// Requests that a rule rejected.
    RuleRefused,
    /// Requests that a rule in observe mode would have rejected.
    RuleWouldRefuse,
    /// Requests that waited for a rule's token or in its queue.
    RuleWaited,
    /// Requests that are waiting under a rule.
    RuleWaiting,
    /// 1 while global rates are shared with the other replicas.
    GlobalInTouch,
    /// Usage reports that were read from the replicas.
    GlobalReports,
    /// 1 for each breaker that is not closed.
    BreakerOpen,
    /// 1 while an endpoint is ready.
    EndpointReady,
    /// 1 while an endpoint is ejected for failed or slow requests, even if its probes pass.
    EndpointEjected,
    /// Requests in flight at an endpoint.
    EndpointInflight,
    /// Requests sent to an endpoint.
    EndpointRequests,
    /// Retries that were sent, or skipped because the retry budget was used up.
    Retries,
    /// Open tunnels.
    TunnelsOpen,
    /// Bytes that tunnels have carried.
    TunnelBytes,
    /// Bytes of memory in use.
    MemoryUsed,
    /// The memory limit, in bytes.
    MemoryLimit,
    /// The memory pressure, from 0 to 3.
    MemoryLevel,
    /// Requests rejected because of memory pressure.
    MemoryShed,
    /// Dropped audit events.
    AuditDropped,
    /// The configuration's generation.
    ConfigGeneration,
    /// 1 while the configuration files on disk are invalid.
    ConfigFaulty,
    /// Failed reloads. An error counts once for as long as it persists.
    ConfigRefused,
    /// Bytes of the store on disk.
    StoreSize,
    /// Bytes of the store in use.
    StoreInUse,
    /// The store's newest revision.
    StoreRevision,
    /// The store's compact revision.
    StoreCompacted,
    /// Scheduled snapshots saved.
    Snapshots,
    /// Scheduled snapshots that failed.
    SnapshotsFailed,
    /// When the last scheduled snapshot was saved, in Unix seconds.
    SnapshotAt,
}

pub(super) const METRICS: &[(Gauge, &str)] = &[
    (Gauge::Connections, "sluice_connections_total"),
    (
        Gauge::ConnectionsGivenUp,
        "sluice_connections_given_up_total",
    ),
    (Gauge::RuleAdmitted, "sluice_rule_admitted_total"),
    (Gauge::RuleRefused, "sluice_rule_refused_total"),
    (Gauge::RuleWouldRefuse, "sluice_rule_would_refuse_total"),
    (Gauge::RuleWaited, "sluice_rule_waited_total"),
    (Gauge::GlobalReports, "sluice_global_limits_reports_total"),
    (Gauge::EndpointRequests, "sluice_endpoint_requests_total"),
    (Gauge::Retries, "sluice_retries_total"),
    (Gauge::TunnelBytes, "sluice_tunnel_bytes_total"),
    (Gauge::MemoryShed, "sluice_memory_shed_total"),
    (Gauge::AuditDropped, "sluice_audit_events_dropped_total"),
    (Gauge::ConfigRefused, "sluice_config_refused_total"),
    (Gauge::Snapshots, "sluice_store_snapshots_total"),
    (
        Gauge::SnapshotsFailed,
        "sluice_store_snapshots_failed_total",
    ),
    (Gauge::RuleWaiting, "sluice_rule_waiting_requests"),
    (Gauge::GlobalInTouch, "sluice_global_limits_in_touch"),
    (Gauge::BreakerOpen, "sluice_breaker_open"),
    (Gauge::EndpointReady, "sluice_endpoint_ready"),
    (Gauge::EndpointEjected, "sluice_endpoint_ejected"),
    (Gauge::EndpointInflight, "sluice_endpoint_inflight_requests"),
    (Gauge::TunnelsOpen, "sluice_tunnels_open"),
    (Gauge::MemoryUsed, "sluice_memory_used_bytes"),
    (Gauge::MemoryLimit, "sluice_memory_limit_bytes"),
    (Gauge::MemoryLevel, "sluice_memory_level"),
    (Gauge::ConfigGeneration, "sluice_config_generation"),
    (Gauge::ConfigFaulty, "sluice_config_faulty"),
    (Gauge::StoreSize, "etcd_mvcc_db_total_size_in_bytes"),
    (Gauge::StoreInUse, "etcd_mvcc_db_total_size_in_use_in_bytes"),
    (Gauge::StoreRevision, "etcd_debugging_mvcc_current_revision"),
    (
        Gauge::StoreCompacted,
        "etcd_debugging_mvcc_compact_revision",
    ),
    (Gauge::SnapshotAt, "sluice_store_snapshot_timestamp_seconds"),
];

/// One value with its labels. Label values come from the configuration, never from requests.
#[derive(Clone, Debug)]
pub struct Reading {
    /// The value.
    pub value: u64,
    /// Its labels.
    pub labels: Vec<(&'static str, String)>,
}

/// Returns the current values of a gauge.
pub type GaugeSource = Arc<dyn Fn(Gauge) -> Vec<Reading> + Send + Sync>;

pub(super) fn register_all<M: Copy + Send + Sync + 'static>(
    meter: &Meter,
    metrics: &[(M, &'static str)],
    source: &Arc<dyn Fn(M) -> Vec<Reading> + Send + Sync>,
) {
    for &(metric, name) in metrics {
        let source = Arc::clone(source);
        register_one(meter, name, move || source(metric));
    }
}

/// Registers a counter if the name ends in `_total`, else a gauge.
pub(super) fn register_one(
    meter: &Meter,
    name: &'static str,
    source: impl Fn() -> Vec<Reading> + Send + Sync + 'static,
) {
    let read = move |observer: &dyn opentelemetry::metrics::AsyncInstrument<u64>| {
        for reading in source() {
            let labels = reading.labels.into_iter();
            let labels: Vec<KeyValue> = labels.map(|(k, v)| KeyValue::new(k, v)).collect();
            observer.observe(reading.value, &labels);
        }
    };
    if name.ends_with("_total") {
        meter
            .u64_observable_counter(name)
            .with_callback(read)
            .build();
    } else {
        meter.u64_observable_gauge(name).with_callback(read).build();
    }
}
