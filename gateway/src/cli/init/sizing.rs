//! Chooses the cache's memory limit from the size of the cluster.

use sluice_cache::{CachedResource, Settings, estimate_sizes};

use super::InitArgs;
use crate::control::replica_bytes;
use crate::direct_api::{Api, count_nodes};

/// The resources of the policy that grow with a cluster.
const MEASURED: [&str; 7] = [
    "pods",
    "nodes",
    "namespaces",
    "configmaps",
    "secrets",
    "services",
    "endpointslices.discovery.k8s.io",
];

/// Objects get three quarters of the limit and take a fifth more than their bytes, so one copy needs
/// 1.6. The rest is for the larger copy that JSON clients need, other resources, or growth.
const LIMIT_PER_BYTE: u64 = 4;

/// Pods of one workload are stored as differences, which usually takes a quarter. This also allows
/// for a cluster whose workloads are small. No other resource is assumed to shrink.
const POD_DIVISOR: u64 = 2;

/// The policy's default. A new cluster is nearly empty, and unused memory costs nothing.
const LIMIT_MIN: u64 = 1 << 30;

/// Only a nonsensical count of objects reaches this.
const LIMIT_MAX: u64 = 1 << 40;

const LIMIT_STEP: u64 = 512 << 20;

/// This many idle nodes fill the default audit files in about two hours.
const LARGE_NODES_MIN: u64 = 500;

#[derive(Default)]
pub(super) struct ClusterSize {
    /// Of the measured resources, in protobuf.
    bytes: u64,
    /// The pods' part of that.
    pod_bytes: u64,
    nodes: u64,
    unreadable: Vec<&'static str>,
}

impl ClusterSize {
    /// Samples each resource. One that cannot be listed is no reason for `init` to fail.
    pub(super) async fn measure(args: &InitArgs, api: &Api) -> Self {
        let mut names = MEASURED.to_vec();
        names.retain(|name| *name != "secrets" || !args.no_cache_secrets);
        let settings = Settings {
            resources: names.iter().copied().map(CachedResource::new).collect(),
            ..Settings::default()
        };
        let sizes = estimate_sizes(api.transport(), &settings).await;
        let sizes = sizes.unwrap_or_default();
        names.retain(|name| !sizes.iter().any(|(measured, _)| measured == name));
        let nodes = count_nodes(api.client()).await;
        if nodes.is_none() && !names.contains(&"nodes") {
            names.push("nodes");
        }
        let bytes = sizes.iter().map(|(_, bytes)| *bytes);
        let pods = sizes.iter().find(|(name, _)| name == "pods");
        ClusterSize {
            bytes: bytes.fold(0, u64::saturating_add),
            pod_bytes: pods.map_or(0, |(_, bytes)| *bytes),
            nodes: nodes.unwrap_or(0),
            unreadable: names,
        }
    }

    /// Whether the nodes' routine must stay out of the audit log.
    pub(super) fn is_large(&self) -> bool {
        self.nodes >= LARGE_NODES_MIN
    }

    fn cache_bytes(&self) -> u64 {
        let stored = self.bytes - self.pod_bytes + self.pod_bytes / POD_DIVISOR;
        let wanted = stored.saturating_mul(LIMIT_PER_BYTE);
        wanted
            .clamp(LIMIT_MIN, LIMIT_MAX)
            .next_multiple_of(LIMIT_STEP)
    }

    /// The value of the policy's `memoryLimit`.
    pub(super) fn cache_limit(&self) -> String {
        quantity(self.cache_bytes())
    }

    /// What a replica needs, and why.
    pub(super) fn note(&self) -> String {
        let mut note = format!(
            "give each replica {} of memory: the watch cache may take {}, for about {}Mi of objects and a node count of {}",
            quantity(replica_bytes(self.cache_bytes(), self.nodes)),
            self.cache_limit(),
            self.bytes.div_ceil(1 << 20),
            self.nodes,
        );
        if !self.unreadable.is_empty() {
            note += &format!(
                "; this leaves out {}, which could not be listed, so compare it with `sluice check --live`",
                self.unreadable.join(", ")
            );
        }
        note
    }
}

/// In the form of a container's limit.
fn quantity(bytes: u64) -> String {
    if bytes.is_multiple_of(1 << 30) {
        format!("{}Gi", bytes >> 30)
    } else {
        format!("{}Mi", bytes.div_ceil(1 << 20))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_and_the_replica_grow_with_the_cluster() {
        for (bytes, pod_bytes, nodes, cache, replica) in [
            (0, 0, 0, "1Gi", "2560Mi"),
            (150_000_000, 150_000_000, 500, "1Gi", "2560Mi"),
            (300_000_000, 0, 1000, "1536Mi", "3840Mi"),
            (1_500_000_000, 0, 5000, "6Gi", "14848Mi"),
            (1_500_000_000, 1_000_000_000, 5000, "4Gi", "11776Mi"),
            (1_500_000_000, 1_500_000_000, 5000, "3Gi", "10Gi"),
            (0, 0, 5000, "1Gi", "7Gi"),
            (u64::MAX, 1, 2000, "1024Gi", "1575424Mi"),
        ] {
            let size = ClusterSize {
                bytes,
                pod_bytes,
                nodes,
                unreadable: vec!["secrets"],
            };
            let note = size.note();
            assert_eq!(size.cache_limit(), cache);
            assert!(note.contains(&format!("replica {replica} ")), "{note}");
            assert!(note.contains("leaves out secrets"), "{note}");
        }
    }
}
