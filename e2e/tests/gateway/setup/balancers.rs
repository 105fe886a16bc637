//! `init --balancer`, with a real apiserver and HAProxy.

use std::fs;
use std::process::Command;

use serde_json::json;
use sluice_e2e::namespace::in_namespace;
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::sluice::binary;

use super::nodes::{LIMIT, contains, until_status};
use super::plane::K3sLikeCluster;

const INIT: &str = "init --ca-cert cluster-ca.crt --ca-key cluster-ca.key \
    --client-ca-cert client-ca.crt --client-ca-key client-ca.key --replica 127.0.0.1";

const RULE: &str = "\
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata: {name: agent}
spec:
  cluster: '*'
  rules: [{name: watches, match: {users: [bob]}, longRunning: {max: 1, key: [sourceAddress]}}]
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs haproxy and a network namespace; `make test-e2e` runs it where it has them"]
async fn status_follows_a_request_through_the_balancer() {
    if !in_namespace() {
        return;
    }
    let plane = K3sLikeCluster::start().await;
    // The kubeconfig's server may be a balancer, so only a named apiserver becomes a backup.
    let apiserver = format!("--apiserver https://127.0.0.1:{}", plane.apiserver.port);
    plane.sluice(&format!("{INIT} {apiserver}"), 0);
    a_node_is_no_balancer_for_a_published_service(&plane).await;
    fs::write(plane.path("site/rules/agent.yaml"), RULE).unwrap();
    let check = || plane.sluice("check --config site/sluice.yaml", 0);
    contains(&check(), &["warning: agent/watches: behind a balancer"]);
    plane.copy("site/haproxy.cfg", "plain.cfg");
    plane.sluice(&format!("{INIT} --renew --balancer 127.0.0.1"), 0);
    assert!(!check().contains("PROXY"));

    plane.kubectl(&format!(
        "apply -f {} -f {}",
        plane.path("site/rbac.yaml").display(),
        plane.path("site/admission.yaml").display()
    ));
    let dir = plane.dir.path();
    let mut run = Command::new(binary());
    run.args(["run", "--config=site/sluice.yaml"])
        .current_dir(dir);
    let gateway = Process::start("gateway", dir, &mut run);
    let haproxy = |file| {
        Process::start(
            "haproxy",
            dir,
            Command::new("haproxy")
                .args(["-db", "-f", file])
                .current_dir(dir),
        )
    };
    let balancer = haproxy("site/haproxy.cfg");
    contains(
        &plane.sluice("status --wait", 0),
        &["127.0.0.1:7443 reaches a replica"],
    );
    // A clone lacks the cluster's CA, and so does a flattened kubeconfig.
    fs::create_dir_all(plane.path("clone/tls")).unwrap();
    for file in [
        "admin.kubeconfig",
        "tls/admin-ca.crt",
        "tls/operator.crt",
        "tls/operator.key",
    ] {
        plane.copy(&format!("site/{file}"), &format!("clone/{file}"));
    }
    let of_clone = "status --kubeconfig clone/admin.kubeconfig";
    contains(
        &plane.sluice(&format!("{of_clone} --wait"), 0),
        &["127.0.0.1:7443 reaches a replica", "unverified"],
    );
    drop(balancer);
    contains(&plane.sluice(of_clone, 1), &["! Balancers:", "refused"]);
    contains(&plane.sluice("status", 1), &["! Balancers:", "refused"]);
    let without_header = haproxy("plain.cfg");
    contains(
        &plane.sluice("status --wait=2s", 1),
        &["! Balancers:", "proxyProtocolFrom"],
    );
    drop(without_header);
    let _balancer = haproxy("site/haproxy.cfg");
    plane.sluice("status --wait", 0);
    // The apiserver would reject a connection with a PROXY header.
    drop(gateway);
    let balanced = plane.apiserver.direct.clone();
    until_status(&balanced.with_address("127.0.0.1:7443"), "/version", 200).await;
}

async fn a_node_is_no_balancer_for_a_published_service(plane: &K3sLikeCluster) {
    let addresses = json!([{"type": "InternalIP", "address": "10.0.0.8"}]);
    let node = json!({"metadata": {"name": "worker"}, "status": {"addresses": addresses}});
    let created = plane
        .apiserver
        .direct
        .once("POST", "/api/v1/nodes", node.to_string());
    assert_eq!(created.await.unwrap().status, 201);
    plane.sluice(&format!("{INIT} --out published --balancer 10.0.0.7"), 0);
    assert!(!plane.path("published/pods.yaml").exists(), "this is k3s");
    // A renewal keeps a file current that is there.
    fs::write(plane.path("published/pods.yaml"), "").unwrap();
    let renew = format!("{INIT} --out published --renew --balancer 10.0.0.8");
    contains(
        &plane.sluice(&renew, 0),
        &["Changed published/pods.yaml", "`sluice enforce pods`"],
    );
    let objects = plane.read("published/pods.yaml");
    plane.kubectl.ok_with(&["apply", "-f", "-"], &objects);
    let errors = [
        r#"the node "worker" is in listen.proxyProtocolFrom"#,
        "k3s and RKE2",
        "remove --endpoint-reconciler-type=none",
    ];
    // The apiserver takes a moment to load the new rights.
    eventually("the findings", LIMIT, || async {
        let report = plane.check("published", 1).await;
        let is_complete = errors.iter().all(|error| report.contains(error));
        is_complete.then_some(()).ok_or(report)
    })
    .await;
    plane.kubectl.ok_with(&["delete", "-f", "-"], &objects);
}
