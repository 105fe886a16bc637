//! Finds out from `/flagz` whether only Node and RBAC authorize, so that the cache may decide locally.

use sluice_cache::Authorizers;
use sluice_proxy::upstream::{Cluster, ClusterSpec};

use crate::direct_api::Api;

/// True only if every endpoint shows it.
pub(super) async fn are_node_and_rbac(spec: &ClusterSpec) -> bool {
    let Ok(cluster) = Cluster::spawn(spec.clone()) else {
        return false;
    };
    for endpoint in cluster.endpoints() {
        if read(&cluster, &endpoint.id).await != Some(Authorizers::NodeAndRbac) {
            return false;
        }
    }
    true
}

async fn read(cluster: &Cluster, endpoint: &str) -> Option<Authorizers> {
    let api = Api::connect(cluster, endpoint).await.ok()?;
    Authorizers::read(api.client()).await.ok()
}
