//! A control plane that connects only to the gateway. A controller manager, a scheduler and
//! nodes keep working while the real kube-apiservers behind it are killed.
//!
//! Certificates and tokens are the cluster's own, and the gateway's user has only the permissions
//! in `docs/identity.md`. `make test-e2e` runs the test in this file, and `make conformance PART=plane`
//! those in `long.rs`.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

mod audit;
mod cluster;
mod kubelets;
mod long;
mod rounds;
mod stability;

use sluice_e2e::parts::Parts;
use sluice_e2e::scale;

use self::cluster::{Cluster, ClusterOptions};

/// The programs of a cluster. etcd is used only if [`ClusterOptions::etcd`] is set.
const PARTS: [&str; 7] = [
    "kube-apiserver",
    "kubectl",
    "kube-controller-manager",
    "kube-scheduler",
    "kwok",
    "informer",
    "etcd",
];

#[tokio::test(flavor = "multi_thread")]
async fn control_plane_runs_behind_the_gateway() {
    let parts = Parts::require(&PARTS);
    let home = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(&parts, home.path(), &ClusterOptions::default()).await;
    // Only one apiserver is killed. The other keeps its watch history, so no informer must relist.
    let lists = rounds::all(&mut cluster, &vec![0; scale(1, 2)]).await;
    assert_eq!(lists, 0, "relists by informers");
}
