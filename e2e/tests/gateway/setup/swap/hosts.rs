//! Apiservers that come and go after `init`, and a name that is added to their certificates.

use std::fs;

use rcgen::SanType;
use rustix::process::Signal;
use serde_json::json;
use sluice_e2e::namespace::in_namespace;
use sluice_e2e::process::eventually;
use sluice_e2e::sluice::binary;

use super::{BALANCER, CA, Cluster, NODES};
use crate::setup::nodes::{LIMIT, SLICES, contains, until_status};

const STATUS: &str = "status --server https://10.0.0.1:9443";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs haproxy and a network namespace; `make test-e2e` runs it where it has them"]
async fn the_status_and_a_renewal_follow_the_apiservers() {
    if !in_namespace() {
        return;
    }
    let mut cluster = Cluster::start().await;
    let balancer = cluster
        .balance(&NODES.map(|node| format!("{node}:6443")))
        .await;
    cluster.sluice(&format!("init {CA} --replica 10.0.0.1,10.0.0.2"));
    cluster.kubectl("apply -f site/rbac.yaml -f site/admission.yaml");
    // As if the third apiserver had been added later.
    let rules = cluster.read("site/rules/cluster.yaml");
    let of_two = rules.replace("  - url: \"https://10.0.0.3:6443\"\n", "");
    fs::write(cluster.dir.path().join("site/rules/cluster.yaml"), of_two).unwrap();
    for (index, address) in NODES.into_iter().enumerate() {
        let labels = json!({"node-role.kubernetes.io/control-plane": ""});
        let node = json!({
            "metadata": {"name": format!("cp{}", index + 1), "labels": labels},
            "status": {"addresses": [{"type": "InternalIP", "address": address}]},
        });
        let created = cluster.apiservers[0]
            .direct
            .once("POST", "/api/v1/nodes", node.to_string());
        assert_eq!(created.await.unwrap().status, 201);
    }
    let _gateways = ["10.0.0.1", "10.0.0.2"].map(|node| cluster.install(node));
    // The site enforces, and the balancer has not been swapped yet.
    contains(&cluster.sluice("status --wait"), &["reaches an apiserver"]);
    cluster
        .until_prints("status", 1, &["! Balancers:", "3 of 3 ready"])
        .await;
    drop(balancer);

    a_renewal_adds_the_new_host_and_name(&cluster, &rules).await;
    cluster.stop_apiserver(2).await;
    an_absent_apiserver_is_a_problem_while_its_node_exists(&cluster).await;
    cluster.stop_apiserver(1).await;
    let advice = ["10.0.0.2:6443 of it is unready", "--remove-replica HOST"];
    cluster.until_prints(STATUS, 1, &advice).await;
    a_removal_drops_only_an_apiserver_that_is_gone(&cluster);
}

async fn a_renewal_adds_the_new_host_and_name(cluster: &Cluster, complete_rules: &str) {
    let names = ["old.example.com", "new.example.com"];
    let _ = cluster
        .pki
        .authority
        .issue_with("serving", &[], &names, |params| {
            let hosts = NODES.iter().chain([&BALANCER]);
            let addresses = hosts.map(|host| SanType::IpAddress(host.parse().unwrap()));
            params.subject_alt_names.extend(addresses);
        });
    let direct = cluster.apiservers[0].direct.clone();
    until_status(&direct.with_server_name("new.example.com"), "/version", 200).await;
    let printed = cluster.sluice(&format!("init --renew {CA} --replica 10.0.0.3"));
    let expected = [
        "Added new.example.com",
        "+ server NAME 10.0.0.3:8443",
        "+ server NAME-direct 10.0.0.3:6443",
    ];
    contains(&printed, &expected);
    assert!(!printed.contains("haproxy.cfg"), "{printed}");
    assert_eq!(cluster.read("site/rules/cluster.yaml"), complete_rules);
    let repeated = cluster.sluice(&format!("init --renew {CA}"));
    assert!(!repeated.contains("Added"), "{repeated}");
}

async fn an_absent_apiserver_is_a_problem_while_its_node_exists(cluster: &Cluster) {
    let problem = [
        "2 of 3 ready",
        "10.0.0.3:6443",
        "its control-plane node exists",
    ];
    cluster.until_prints(STATUS, 1, &problem).await;
    let read = "--kubeconfig site/admin.kubeconfig get --raw /metrics";
    let metrics = super::succeed(&mut cluster.command(cluster.parts.path("kubectl"), read));
    // The alert needs both series.
    for name in ["sluice_endpoint_ready{", "sluice_endpoint_ejected{"] {
        let is_zero = |line: &str| {
            line.starts_with(name) && line.contains("10.0.0.3") && line.ends_with(" 0")
        };
        assert!(metrics.lines().any(is_zero), "{metrics}");
    }
    let deleted = cluster.apiservers[0]
        .direct
        .once("DELETE", "/api/v1/nodes/cp3", "");
    assert_eq!(deleted.await.unwrap().status, 200);
    // The site's rules have not been pushed, so the command still fails.
    cluster
        .until_prints(STATUS, 1, &["  Apiservers: 2 of 2 ready"])
        .await;
}

fn a_removal_drops_only_an_apiserver_that_is_gone(cluster: &Cluster) {
    let printed = cluster.sluice(&format!(
        "init --renew {CA} --remove-replica 10.0.0.1,10.0.0.2"
    ));
    let expected = [
        "https://10.0.0.1:6443 stays in the site, because it still responds",
        "Dropped the apiserver https://10.0.0.2:6443",
        "- server NAME-direct 10.0.0.2:6443",
    ];
    contains(&printed, &expected);
    for file in ["rules/cluster.yaml", "direct.kubeconfig", "haproxy.cfg"] {
        let text = cluster.read(&format!("site/{file}"));
        assert!(
            text.contains("10.0.0.1:6443") && !text.contains("10.0.0.2"),
            "{text}"
        );
    }
    let mut direct = cluster.command(cluster.parts.path("kubectl"), "get namespace default");
    super::succeed(direct.env("KUBECONFIG", "site/direct.kubeconfig:admin.conf"));
}

impl Cluster {
    /// It takes itself off the cluster's list at once, which after a crash takes half a minute.
    async fn stop_apiserver(&mut self, index: usize) {
        self.apiservers[index]
            .process()
            .unwrap()
            .signal(Signal::TERM);
        eventually("a shorter list of apiservers", LIMIT, || async {
            let response = self.apiservers[0].direct.once("GET", SLICES, "").await;
            let slices = String::from_utf8_lossy(&response.unwrap().body).into_owned();
            (!slices.contains(NODES[index])).then_some(()).ok_or(slices)
        })
        .await;
        self.apiservers[index].kill();
    }

    async fn until_prints(&self, arguments: &str, code: i32, parts: &[&str]) {
        eventually(&format!("{parts:?}"), LIMIT, || async {
            let mut command = self.command(&binary(), arguments);
            let output = tokio::task::block_in_place(|| command.output()).unwrap();
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            let has_all = parts.iter().all(|part| text.contains(part));
            (has_all && output.status.code() == Some(code))
                .then_some(())
                .ok_or(text)
        })
        .await;
    }
}
