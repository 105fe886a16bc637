//! An apiserver that requires TLS 1.3 and allows long requests.

use std::fs;

use super::nodes::contains;
use super::plane::{K3sLikeCluster, who_am_i};

#[tokio::test(flavor = "multi_thread")]
async fn init_and_check_follow_a_hardened_apiserver() {
    let plane = K3sLikeCluster::start_with(|apiserver, _| {
        apiserver.add_flag("--tls-min-version=VersionTLS13");
        apiserver.add_flag("--request-timeout=2m30s");
        // Without local authorization, only `check --live` needs `/flagz`.
        apiserver.replace_flag("--authorization-mode=RBAC");
    })
    .await;
    let options = format!(
        "--apiserver https://127.0.0.1:{} --ca-cert cluster-ca.crt --ca-key cluster-ca.key \
         --client-ca-cert client-ca.crt --client-ca-key client-ca.key",
        plane.apiserver.port
    );
    let (site, _) = plane.set_up("site", &options).await;
    let user = who_am_i(&plane.client(site.port, Some(&plane.admin))).await;
    assert_eq!(user["username"], "root");
    contains(
        &plane.read("site/sluice.yaml"),
        &["\ntlsMinVersion: VersionTLS13"],
    );
    let cluster = plane.read("site/rules/cluster.yaml");
    contains(&cluster, &["\n  timeouts: {head: 155s}"]);

    let default = cluster.replace("timeouts:", "# timeouts:");
    fs::write(plane.path("site/rules/cluster.yaml"), default).unwrap();
    let expected = ["--request-timeout=150s", "at 65s", "timeouts.head to 155s"];
    contains(&plane.check("site", 0).await, &expected);

    plane.kubectl("delete clusterrole sluice-flags");
    let expected = ["cannot read its --request-timeout", "--print-rbac"];
    contains(&plane.check("site", 0).await, &expected);
}
