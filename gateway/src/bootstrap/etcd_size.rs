//! Reads the size of etcd's database, and of each resource, from an apiserver's metrics.
//!
//! The apiserver asks its store at each scrape, so this works for the metastore too.

use std::collections::BTreeMap;
use std::time::Duration;

use http::StatusCode;
use sluice_kube::{Client, Limits, Path, Request};
use sluice_proxy::upstream::Cluster;

/// The metrics of an apiserver with hundreds of custom resources take tens of megabytes.
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(20),
    bytes: 64 << 20,
};

/// Since Kubernetes 1.28.
const METRIC: &str = "apiserver_storage_size_bytes";

/// Kubernetes 1.34 deprecates the first for the second.
const OBJECTS: [&str; 2] = ["apiserver_storage_objects", "apiserver_resource_objects"];

/// Since Kubernetes 1.34. It is -1 or absent for a resource without a watch cache, such as events.
const RESOURCE_BYTES: &str = "apiserver_resource_size_estimate_bytes";

#[derive(Debug, thiserror::Error)]
pub(super) enum SizeError {
    #[error("no apiserver is available")]
    NoEndpoint,
    #[error("the gateway may not get /metrics; apply the output of `sluice check --print-rbac`")]
    Forbidden,
    #[error("cannot get /metrics: {0}")]
    Request(#[from] sluice_kube::Error),
    #[error("the apiserver's /metrics has no {METRIC}")]
    NoMetric,
}

/// The maps are by `resource[.group]`.
pub(super) struct Sizes {
    pub(super) database: u64,
    pub(super) objects: BTreeMap<String, u64>,
    pub(super) bytes: BTreeMap<String, u64>,
}

pub(super) async fn read(cluster: &Cluster) -> Result<Sizes, SizeError> {
    // One endpoint and no retries, because a scrape is expensive.
    let endpoints = cluster.endpoints_by_preference();
    let transport = cluster.at(endpoints.first().ok_or(SizeError::NoEndpoint)?);
    let request = Request::get(Path::fixed("/metrics")).accept("text/plain");
    let response = Client::new(&transport, LIMITS).send(request).await?;
    if response.status == StatusCode::FORBIDDEN {
        return Err(SizeError::Forbidden);
    }
    let body = response.success()?.body;
    let metrics = String::from_utf8_lossy(&body);
    Ok(Sizes {
        database: largest(&metrics).ok_or(SizeError::NoMetric)?,
        objects: by_resource(&metrics, &OBJECTS),
        bytes: by_resource(&metrics, &[RESOURCE_BYTES]),
    })
}

/// The labels and value of each series of a metric, if the value is positive.
#[expect(
    clippy::cast_possible_truncation,
    reason = "a whole number, written as a float"
)]
fn series<'a>(metrics: &'a str, name: &'a str) -> impl Iterator<Item = (&'a str, u64)> {
    metrics.lines().filter_map(move |line| {
        let rest = line.strip_prefix(name)?.strip_prefix('{')?;
        let (labels, value) = rest.rsplit_once('}')?;
        let value: f64 = value.split_whitespace().next()?.parse().ok()?;
        (value.is_finite() && value > 0.0).then_some((labels, value as u64))
    })
}

/// With `--etcd-servers-overrides`, an apiserver may have a series for each etcd cluster.
fn largest(metrics: &str) -> Option<u64> {
    series(metrics, METRIC).map(|(_, bytes)| bytes).max()
}

fn by_resource(metrics: &str, names: &[&str]) -> BTreeMap<String, u64> {
    let named = |(labels, count): (&str, u64)| {
        let label = |key: &str| labels.split(',').find_map(|pair| pair.strip_prefix(key));
        let resource = label("resource=")?.trim_matches('"');
        match label("group=").unwrap_or_default().trim_matches('"') {
            "" => Some((resource.to_owned(), count)),
            group => Some((format!("{resource}.{group}"), count)),
        }
    };
    let all = names.iter().flat_map(|name| series(metrics, name));
    all.filter_map(named).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_counted_from_either_metric() {
        let metrics = r#"
apiserver_storage_objects{resource="jobs.batch"} 7
apiserver_storage_objects{resource="pods"} -1
apiserver_resource_objects{group="batch",resource="jobs"} 7
apiserver_resource_objects{group="",resource="secrets"} 1.2e+06
"#;
        let expected = [("jobs.batch".into(), 7), ("secrets".into(), 1_200_000)];
        assert_eq!(by_resource(metrics, &OBJECTS), BTreeMap::from(expected));
    }

    #[test]
    fn the_largest_database_counts() {
        let noise = format!("# TYPE {METRIC} gauge\n{METRIC}_x{{}} 9e9\n{METRIC}{{}} +Inf\n");
        assert_eq!(largest(&noise), None);
        let series = format!("{METRIC}{{a=\"0\"}} 4096\n{METRIC}{{a=\"1\"}} 1.2288e+07 17\r\n");
        assert_eq!(largest(&(noise + &series)), Some(12_288_000));
    }
}
