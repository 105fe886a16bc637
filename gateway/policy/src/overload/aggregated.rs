//! The APIs that other servers implement. The apiserver only relays their requests, so a slow one
//! says nothing about its load and must not hold its seats.

use foldhash::HashMap;
use sluice_core::request::RequestInfo;

/// The versions of each aggregated group. Bounded by the cluster's APIServices.
#[derive(Debug, Default)]
pub(super) struct AggregatedApis(HashMap<String, Vec<String>>);

impl AggregatedApis {
    pub(super) fn new(apis: impl IntoIterator<Item = (String, String)>) -> Self {
        let mut groups = HashMap::<_, Vec<_>>::default();
        for (group, version) in apis {
            groups.entry(group).or_default().push(version);
        }
        AggregatedApis(groups)
    }

    /// Goes by the path, because the discovery of a version is relayed too.
    pub(super) fn serves(&self, info: &RequestInfo) -> bool {
        let Some(rest) = info.path().strip_prefix("/apis/") else {
            return false;
        };
        let mut segments = rest.split('/');
        let (Some(group), Some(version)) = (segments.next(), segments.next()) else {
            return false;
        };
        is_metrics(group)
            || self
                .0
                .get(group)
                .is_some_and(|versions| versions.iter().any(|known| known == version))
    }
}

/// These are always aggregated, so they need no permission to list APIServices.
fn is_metrics(group: &str) -> bool {
    matches!(
        group,
        "metrics.k8s.io" | "custom.metrics.k8s.io" | "external.metrics.k8s.io"
    )
}
