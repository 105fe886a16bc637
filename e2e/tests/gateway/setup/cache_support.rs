//! An apiserver that reads consistent lists from etcd, as all do before Kubernetes 1.31.

use std::fs;

use sluice_e2e::process::eventually;

use super::checklist::without_checklist;
use super::nodes::{LIMIT, contains};
use super::plane::K3sLikeCluster;

const REASON: &str = "feature gate ConsistentListFromCache";

#[tokio::test(flavor = "multi_thread")]
async fn init_leaves_out_a_cache_that_the_cluster_cannot_support() {
    let plane = K3sLikeCluster::start_with(|apiserver, _| {
        // The last version in which the gate can be turned off.
        apiserver.add_flag("--emulated-version=1.33");
        apiserver.add_flag("--feature-gates=ConsistentListFromCache=false");
    })
    .await;
    // The lag shows only between a write and the store's next progress notification.
    let after_a_write = async |command: &str, expected: &str| {
        eventually(expected, LIMIT, || async {
            let lease = r#"{"metadata": {"generateName": "write-"}}"#;
            let path = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
            let created = plane.apiserver.direct.once("POST", path, lease).await;
            assert_eq!(created.unwrap().status, 201);
            let printed = plane.sluice(command, 0);
            let is_expected = printed.contains(expected);
            is_expected.then(|| printed.clone()).ok_or(printed)
        })
        .await
    };
    let init = format!(
        "init --force --apiserver https://127.0.0.1:{} --ca-cert cluster-ca.crt --ca-key cluster-ca.key \
         --client-ca-cert client-ca.crt --client-ca-key client-ca.key",
        plane.apiserver.port
    );
    let printed = after_a_write(&init, "the cache is off").await;
    assert!(!printed.contains("holds every Secret"), "{printed}");
    // It accepts TLS 1.2, and serves no `/flagz`.
    assert!(!plane.read("site/sluice.yaml").contains("tlsMinVersion"));
    assert!(!plane.read("site/rules/cluster.yaml").contains("timeouts"));
    let policy = plane.read("site/rules/cache.yaml");
    contains(&policy, &["  mode: off ", REASON]);
    for file in ["site/rbac.yaml", "site/admission.yaml"] {
        plane.kubectl(&format!("apply -f {}", plane.path(file).display()));
    }
    plane.check("site", 0).await;

    let check = "check --config site/sluice.yaml --live";
    let report = after_a_write(check, "is used without a cache").await;
    assert!(!without_checklist(&report).contains("warning"), "{report}");
    let enforced = policy.replace("mode: off", "mode: enforce");
    fs::write(plane.path("site/rules/cache.yaml"), enforced).unwrap();
    let report = after_a_write(check, "fix: set `mode: off`").await;
    contains(&report, &["warning", REASON]);
}
