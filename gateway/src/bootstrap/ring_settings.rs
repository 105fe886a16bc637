//! Finds what the metrics of an apiserver's watch cache do not show: how many rings share the series
//! of a resource, and the time that a ring must cover.

use std::sync::Arc;
use std::time::Duration;

use sluice_kube::{ApiGroup, Client, Error};
use sluice_policy::overload::Overload;
use sluice_proxy::upstream::Cluster;

use crate::direct_api::Api;
use crate::live::request_timeout;

/// Tells `overload` what `endpoint` shows about `resources`, which are `resource[.group]`.
pub(super) async fn look_up(
    cluster: &Cluster,
    endpoint: &str,
    resources: &[Arc<str>],
    overload: &Overload,
) -> Result<(), Error> {
    let api = Api::connect(cluster, endpoint).await?;
    // Without the right to get `/flagz`, the mirror pods may still show the flag.
    if let Ok(seconds) = request_timeout::read(&api).await {
        overload.record_request_timeout(seconds.map(Duration::from_secs));
    }
    let groups = api.client().groups().await?;
    for resource in resources {
        let versions = served_versions(api.client(), &groups, resource).await?;
        overload.record_served_versions(resource, versions);
    }
    Ok(())
}

async fn served_versions(
    client: Client<'_>,
    groups: &[ApiGroup],
    resource: &str,
) -> Result<u64, Error> {
    let (name, group) = resource.split_once('.').unwrap_or((resource, ""));
    // The core group is not listed, and has one version.
    let Some(group) = groups.iter().find(|listed| listed.name == group) else {
        return Ok(1);
    };
    let mut count = 0;
    for served in &group.versions {
        let resources = client.resources(&group.name, &served.version).await?;
        count += u64::from(resources.iter().any(|listed| listed.name == name));
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::json;
    use sluice_core::body::Body;
    use sluice_kube::{Limits, ResponseFuture, SendOptions, Transport};

    use super::*;

    /// Serves `flows` in every version but `v3`.
    struct Discovery;

    impl Transport for Discovery {
        fn request(&self, request: http::Request<Bytes>, _: SendOptions) -> ResponseFuture<'_> {
            let name = if request.uri().path().ends_with("/v3") {
                "steps"
            } else {
                "flows"
            };
            let list = json!({"resources": [{"name": name, "kind": "A", "namespaced": true}]});
            let body = Body::from(Bytes::from(list.to_string()));
            Box::pin(std::future::ready(Ok(http::Response::new(body))))
        }
    }

    #[tokio::test]
    async fn only_the_versions_that_serve_a_resource_count() {
        let versions = ["v1", "v2", "v3"].map(|version| json!({"version": version}));
        let groups = json!({"groups": [{"name": "example.com", "versions": versions}]});
        let groups = ApiGroup::all_in(&groups).unwrap();
        let client = Client::new(&Discovery, Limits::SMALL);
        for (resource, expected) in [
            ("flows.example.com", 2),
            ("steps.example.com", 1),
            ("pods", 1),
        ] {
            assert_eq!(
                served_versions(client, &groups, resource).await.unwrap(),
                expected
            );
        }
    }
}
