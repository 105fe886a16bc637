//! Reads the size of etcd's database from an apiserver's metrics.
//!
//! The apiserver asks its store at each scrape, so this works for the metastore too.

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

pub(super) async fn read(cluster: &Cluster) -> Result<u64, SizeError> {
    // One endpoint and no retries, because a scrape is expensive.
    let endpoints = cluster.endpoints_by_preference();
    let transport = cluster.at(endpoints.first().ok_or(SizeError::NoEndpoint)?);
    let request = Request::get(Path::fixed("/metrics")).accept("text/plain");
    let response = Client::new(&transport, LIMITS).send(request).await?;
    if response.status == StatusCode::FORBIDDEN {
        return Err(SizeError::Forbidden);
    }
    largest(&String::from_utf8_lossy(&response.success()?.body)).ok_or(SizeError::NoMetric)
}

/// With `--etcd-servers-overrides`, there is a series for each etcd cluster.
#[expect(
    clippy::cast_possible_truncation,
    reason = "a whole number, written as a float"
)]
fn largest(metrics: &str) -> Option<u64> {
    let size = |line: &str| {
        let (_, value) = line
            .strip_prefix(METRIC)?
            .strip_prefix('{')?
            .rsplit_once('}')?;
        let bytes: f64 = value.split_whitespace().next()?.parse().ok()?;
        (bytes.is_finite() && bytes > 0.0).then_some(bytes as u64)
    };
    metrics.lines().filter_map(size).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_database_counts() {
        let noise = format!("# TYPE {METRIC} gauge\n{METRIC}_x{{}} 9e9\n{METRIC}{{}} +Inf\n");
        assert_eq!(largest(&noise), None);
        let series = format!("{METRIC}{{a=\"0\"}} 4096\n{METRIC}{{a=\"1\"}} 1.2288e+07 17\r\n");
        assert_eq!(largest(&(noise + &series)), Some(12_288_000));
    }
}
