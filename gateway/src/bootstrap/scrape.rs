//! Reads an apiserver's metrics: its memory, and the size of etcd's database and of each resource.
//!
//! The apiserver asks its store at each scrape, so this works for the metastore too.

use std::collections::BTreeMap;
use std::time::Duration;

use http::StatusCode;
use sluice_kube::{Client, Limits, Sample};
use sluice_objects::resource::qualified;
use sluice_policy::overload::MemoryReading;
use sluice_proxy::upstream::Cluster;

/// The bytes are those of one line. The lines that are needed have less than one kilobyte.
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(20),
    bytes: 64 << 10,
};

/// Far more resources than an apiserver can serve. Further series of a metric are ignored.
const RESOURCES_MAX: usize = 65_536;

const RESIDENT: &str = "process_resident_memory_bytes";
const NEXT_GC: &str = "go_memstats_next_gc_bytes";

/// Since Kubernetes 1.28.
const DATABASE: &str = "apiserver_storage_size_bytes";

/// Since Kubernetes 1.34. It is -1 or absent for a resource without a watch cache, such as events.
const RESOURCE_BYTES: &str = "apiserver_resource_size_estimate_bytes";

/// A resource has no series until its watch cache receives a change.
const VERSIONS: &str = "apiserver_watch_cache_events_received_total";

#[derive(Debug, thiserror::Error)]
pub(super) enum ScrapeError {
    #[error("no apiserver is available")]
    NoEndpoint,
    #[error("the gateway may not get /metrics; apply the output of `sluice check --print-rbac`")]
    Forbidden,
    #[error("cannot get /metrics: {0}")]
    Request(#[from] sluice_kube::Error),
    #[error("the apiserver's /metrics has no {0}")]
    NoMetric(&'static str),
}

/// What the gateway needs of a page. The maps are by `resource[.group]`.
#[derive(Debug, Default)]
pub(super) struct Metrics {
    memory: MemoryReading,
    pub(super) bytes: BTreeMap<String, u64>,
}

/// There are no retries, because a scrape is expensive.
pub(super) async fn read(cluster: &Cluster, endpoint: &str) -> Result<Metrics, ScrapeError> {
    let transport = cluster.at(endpoint);
    let client = Client::new(&transport, LIMITS);
    let mut metrics = Metrics::default();
    match client.read_metrics(|sample| metrics.add(sample)).await {
        Ok(()) => Ok(metrics),
        Err(error) if error.status() == Some(StatusCode::FORBIDDEN) => Err(ScrapeError::Forbidden),
        Err(error) => Err(error.into()),
    }
}

impl Metrics {
    fn add(&mut self, sample: Sample<'_>) {
        let value = || sample.value().filter(|value| *value > 0);
        let insert_into = |by_resource: &mut BTreeMap<String, u64>| {
            if by_resource.len() < RESOURCES_MAX {
                by_resource.extend(resource_of(sample).zip(value()));
            }
        };
        let memory = &mut self.memory;
        match sample.name {
            RESIDENT => memory.resident = value().unwrap_or(0),
            NEXT_GC => memory.next_gc = value().unwrap_or(0),
            "go_gc_gomemlimit_bytes" => memory.go_limit = value(),
            "go_gc_heap_live_bytes" => memory.live_heap = value(),
            // With `--etcd-servers-overrides`, there may be a series for each etcd cluster.
            DATABASE => memory.database = memory.database.max(value()),
            VERSIONS => insert_into(&mut memory.versions),
            "watch_cache_capacity" => insert_into(&mut memory.capacities),
            // Kubernetes 1.34 deprecates the first for the second.
            "apiserver_storage_objects" | "apiserver_resource_objects" => {
                insert_into(&mut memory.objects);
            }
            RESOURCE_BYTES => insert_into(&mut self.bytes),
            _ => {}
        }
    }

    pub(super) fn objects(&self) -> &BTreeMap<String, u64> {
        &self.memory.objects
    }

    /// The size of etcd's database.
    pub(super) fn database(&self) -> Result<u64, ScrapeError> {
        self.memory.database.ok_or(ScrapeError::NoMetric(DATABASE))
    }

    pub(super) fn memory(&self) -> Result<MemoryReading, ScrapeError> {
        match (self.memory.resident, self.memory.next_gc) {
            (0, _) => Err(ScrapeError::NoMetric(RESIDENT)),
            (_, 0) => Err(ScrapeError::NoMetric(NEXT_GC)),
            _ => Ok(self.memory.clone()),
        }
    }
}

/// Before Kubernetes 1.34, the label `resource` includes the group.
fn resource_of(sample: Sample<'_>) -> Option<String> {
    let group = sample.label("group").unwrap_or_default();
    Some(qualified(sample.label("resource")?, group))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(page: &str) -> Metrics {
        let mut metrics = Metrics::default();
        Sample::all(page).for_each(|sample| metrics.add(sample));
        metrics
    }

    #[test]
    fn objects_are_counted_from_either_metric() {
        let page = r#"
apiserver_storage_objects{resource="jobs.batch"} 7
apiserver_storage_objects{resource="pods"} -1
apiserver_resource_objects{group="batch",resource="jobs"} 7
apiserver_resource_objects{group="",resource="secrets"} 1.2e+06
"#;
        let expected = [("jobs.batch".into(), 7), ("secrets".into(), 1_200_000)];
        assert_eq!(*parse(page).objects(), BTreeMap::from(expected));
    }

    #[test]
    fn memory_is_read_with_the_labels_of_any_version() {
        let heap = "go_memstats_next_gc_bytes_total 1\ngo_memstats_next_gc_bytes 1.5e+09\n";
        let error = parse(heap).memory().unwrap_err().to_string();
        assert!(error.ends_with("process_resident_memory_bytes"), "{error}");
        let rest = r#"
process_resident_memory_bytes 1.7e+09
go_gc_heap_live_bytes 7e+08
apiserver_watch_cache_events_received_total{group="apps",resource="deployments"} 3
watch_cache_capacity{resource="deployments.apps"} 100
"#;
        let expected = MemoryReading {
            resident: 1_700_000_000,
            next_gc: 1_500_000_000,
            live_heap: Some(700_000_000),
            versions: [("deployments.apps".to_owned(), 3)].into(),
            capacities: [("deployments.apps".to_owned(), 100)].into(),
            ..MemoryReading::default()
        };
        assert_eq!(parse(&format!("{heap}{rest}")).memory().unwrap(), expected);
    }

    #[test]
    fn the_largest_database_counts() {
        let noise = format!("# TYPE {DATABASE} gauge\n{DATABASE}_x{{}} 9e9\n{DATABASE}{{}} +Inf\n");
        assert!(parse(&noise).database().is_err());
        let series = format!("{DATABASE}{{a=\"0\"}} 1.2288e+07 17\r\n{DATABASE}{{a=\"1\"}} 4096\n");
        assert_eq!(parse(&(noise + &series)).database().unwrap(), 12_288_000);
    }
}
