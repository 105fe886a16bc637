//! The memory limit for a unit that has none.

use sluice_config::UpstreamCluster;
use sluice_proxy::upstream::Cluster;

use crate::cli::audit_files::warn;
use crate::cli::push::local::LocalSite;
use crate::control::live::upstream_of;
use crate::control::{replica_bytes, total_of_limits};
use crate::direct_api::{Api, count_nodes};
use crate::live::until_probed;

/// As `MemoryMax=` takes it. `None` if the site does not show what the process needs.
pub(super) async fn advised(site: &LocalSite) -> Option<String> {
    let config = &site.config;
    if config.metastore.is_some() {
        warn(
            "the unit gets no memory limit, because the metastore's size is unknown; set MemoryMax= yourself",
        );
        return None;
    }
    let mut nodes = 0;
    for cluster in &site.rules.clusters {
        let counted = Box::pin(nodes_of(cluster)).await;
        if counted.is_none() {
            warn(&format!(
                "cannot count the nodes of cluster {} from here, so the memory limit allows for 500; compare it with `sluice check --live`",
                cluster.metadata.name.as_str()
            ));
        }
        nodes += counted.unwrap_or(1);
    }
    let mut bytes = replica_bytes(total_of_limits(&site.rules), nodes);
    // Below the gateway's own limit, the kernel would kill it before it sheds any load.
    bytes = bytes.max(
        config
            .memory_limit
            .as_ref()
            .map_or(0, |limit| limit.bytes()),
    );
    // An upgrade in place has two processes in the unit.
    if config.upgrade_socket.is_some() {
        bytes = bytes.saturating_mul(2);
    }
    Some(format!("{}M", bytes.div_ceil(1 << 20)))
}

async fn nodes_of(configured: &UpstreamCluster) -> Option<u64> {
    let cluster = Cluster::spawn(upstream_of(configured)).ok()?;
    until_probed(&cluster).await;
    let endpoint = cluster.endpoints_by_preference().into_iter().next()?;
    let api = Api::connect(&cluster, &endpoint).await.ok()?;
    count_nodes(api.client()).await
}
