//! Checks that across all kills no lease expired, no leader changed, no node became unready, and no
//! component exited.

use std::time::Duration;

use sluice_e2e::component::leaders;
use sluice_e2e::renewals::{Renewals, Seen};

use super::cluster::Cluster;

/// A node is lost when its lease was not renewed for this long.
const NODE_LEASE: Duration = Duration::from_secs(40);

/// The leaders at the start, and a watch on all lease renewals since.
pub(crate) struct StabilityMonitor {
    leaders: Vec<(String, u64)>,
    renewals: Renewals,
    nodes: usize,
}

impl StabilityMonitor {
    /// Starts monitoring. All nodes must be ready.
    pub(crate) async fn watch(cluster: &Cluster<'_>, nodes: usize) -> StabilityMonitor {
        StabilityMonitor {
            leaders: leaders(&cluster.front).await,
            // No `resourceVersion`, so that the lists are consistent on every apiserver.
            renewals: Renewals::watch(&cluster.front, ""),
            nodes,
        }
    }

    /// Stops monitoring, and asserts that nothing was disrupted.
    pub(crate) async fn check(self, cluster: &mut Cluster<'_>) {
        let seen: Seen = self.renewals.stop().await;
        for (lease, renewed) in seen.of_leaders() {
            println!("{lease}: {renewed:?}");
            assert!(renewed.count > 5, "{lease}");
        }
        let worst = seen.nodes_apart_max();
        println!("{} nodes' leases: at most {worst:?} apart", self.nodes);
        assert_eq!(seen.of_nodes().len(), self.nodes);
        assert!(worst < NODE_LEASE, "a node's lease: {worst:?}");
        let none = Vec::<String>::new();
        assert_eq!(seen.unready, none, "nodes that were not ready");
        assert_eq!(leaders(&cluster.front).await, self.leaders, "leaders");
        // A leader that misses its renew deadline exits.
        assert_eq!(cluster.ended(), none, "components that exited");
        let log = std::fs::read_to_string(cluster.stack.dir.join("sluice.log")).unwrap();
        assert!(!log.contains("panic"), "{log}");
    }
}
