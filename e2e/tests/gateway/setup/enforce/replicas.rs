//! Two replicas on the nodes of a kubeadm cluster get their features, and then the pods.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use serde_json::json;
use sluice_e2e::namespace::in_namespace;
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::sluice::binary;

use crate::setup::nodes::{Families, LIMIT, NODES, Nodes, contains, until_status};

const SHUTDOWN: [&str; 2] = [
    "--shutdown-delay-duration=3s",
    "--shutdown-watch-termination-grace-period=5s",
];

/// Stands in for ssh: it runs the command in the host's directory, unless the host is marked as down.
const SSH: &str = r#"#!/bin/sh -e
while [ "${1#-}" != "$1" ]; do shift; done
cd "$HOME/hosts/$1"
shift
[ ! -e down ] || exit 255
exec sh -c "$*"
"#;

const WEBHOOKS: &str = "kubectl get mutatingwebhookconfigurations -o name";

/// Runs a script as the operator, checks its exit code, and returns all that it printed.
#[track_caller]
fn shell(nodes: &Nodes, script: &str, code: i32) -> String {
    let path = std::env::var("PATH").unwrap();
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(nodes.dir.path());
    command.env("PATH", format!("{}:{path}", nodes.path("bin").display()));
    command.env("HOME", nodes.dir.path());
    command.env("KUBECONFIG", "admin.conf");
    let output = command.env("SLUICE_PUSH_DIR", "site").output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{script}\n{text}");
    text
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs rsync, script and network namespaces; `make test-e2e` runs it where it has them"]
async fn features_and_pods_reach_every_replica() {
    if !in_namespace() {
        return;
    }
    let nodes = Nodes::start(Families::V4, &SHUTDOWN).await;
    let _gateways = start_replicas(&nodes).await;
    the_checklist_reads_each_replica(&nodes);
    a_failed_push_is_finished_by_the_same_command(&nodes);
    a_network_policy_stops_the_move(&nodes).await;
    the_move_needs_each_confirmation(&nodes).await;
    assert_eq!(shell(&nodes, WEBHOOKS, 0), "");

    let printed = shell(&nodes, &in_terminal(&nodes, "y\nyes\ny\n"), 0);
    let [first, second] = NODES;
    let moved = format!("https://{second}:6443 sends pods to {first}:8443, {second}:8443");
    contains(&printed, &[&moved]);
    assert_eq!(
        nodes.endpoints().await,
        NODES.map(|node| format!("{node}:8443"))
    );
    let applied = shell(&nodes, "kubectl apply -f site/pods.yaml", 0);
    assert!(!applied.contains("Warning"), "{applied}");
    // These replicas have been confirmed, so it asks nothing.
    contains(&shell(&nodes, "sluice enforce pods", 0), &[&moved]);

    shell(&nodes, "sluice observe pods", 0);
    assert_eq!(
        nodes.endpoints().await,
        NODES.map(|node| format!("{node}:6443"))
    );
    assert_eq!(shell(&nodes, WEBHOOKS, 0), "");
}

/// They have too little memory, certificates that expire soon, and the second few open files.
async fn start_replicas(nodes: &Nodes) -> [Process; 2] {
    nodes.until_endpoints(&[0, 1], 6443).await;
    let published = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    until_status(&nodes.direct(0), published, 200).await;
    fs::create_dir(nodes.path("bin")).unwrap();
    let kubectl = nodes.kubectl.command(&[]);
    std::os::unix::fs::symlink(kubectl.get_program(), nodes.path("bin/kubectl")).unwrap();
    std::os::unix::fs::symlink(binary(), nodes.path("bin/sluice")).unwrap();
    fs::write(nodes.path("bin/ssh"), SSH).unwrap();
    fs::set_permissions(nodes.path("bin/ssh"), fs::Permissions::from_mode(0o755)).unwrap();
    let [first, second] = NODES;
    let script = format!(
        "sluice init --observe --ca-cert ca.crt --ca-key ca.key --days 20 --replica {first},{second}
         echo 'memoryLimit: 2Gi' >>site/sluice.yaml
         kubectl apply -f site/rbac.yaml -f site/admission.yaml
         mkdir -p hosts/{first} hosts/{second}
         sluice push --allow-stopped"
    );
    shell(nodes, &script, 0);
    let gateways = [0, 1].map(|n| {
        let arguments = format!("run --config hosts/{}/site/sluice.yaml", NODES[n]);
        let mut command = nodes.command(n, &arguments);
        Process::start(&format!("sluice-{n}"), nodes.dir.path(), &mut command)
    });
    eventually("two replicas", LIMIT, || async {
        let status = shell(nodes, "sluice status || true", 0);
        let is_ready = status.contains("Replicas:   2 of 2 ready");
        is_ready.then_some(()).ok_or(status)
    })
    .await;
    shell(
        nodes,
        &format!("prlimit --pid {} --nofile=4096", gateways[1].id()),
        0,
    );
    gateways
}

fn the_checklist_reads_each_replica(nodes: &Nodes) {
    let report = shell(nodes, "sluice check --config site/sluice.yaml --live", 0);
    for node in NODES {
        let memory = format!("replica {node}:9443: its memory limit of 2048Mi is too low");
        contains(&report, &[&memory, "MemoryMax=2560M"]);
    }
    let open_files = format!("replica {}:9443: it may open 4096 files", NODES[1]);
    contains(&report, &[&open_files]);
    assert_eq!(report.matches("is valid only until").count(), 2, "{report}");
    for passed in ["shut down", "only one gateway", "direct.kubeconfig"] {
        assert!(!report.contains(passed), "{report}");
    }
}

fn a_failed_push_is_finished_by_the_same_command(nodes: &Nodes) {
    let command = "sluice enforce overload cache guards bin";
    let down = nodes.path(&format!("hosts/{}/down", NODES[1]));
    fs::write(&down, "").unwrap();
    let printed = shell(nodes, command, 1);
    contains(
        &printed,
        &["on 2 of 2 replicas", "same command then finishes"],
    );
    fs::remove_file(&down).unwrap();
    let printed = shell(nodes, command, 0);
    for node in NODES {
        let modes = "overload: enforce, cache: enforce, guards: enforce, bin: enforce";
        contains(&printed, &[&format!("{node}:9443: {modes}")]);
        shell(
            nodes,
            &format!("diff -r site/rules hosts/{node}/site/rules"),
            0,
        );
    }
}

async fn a_network_policy_stops_the_move(nodes: &Nodes) {
    let egress = json!([{"ports": [{"port": 6443}]}]);
    let spec = json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": egress});
    let policy = json!({"metadata": {"name": "narrow"}, "spec": spec});
    let policies = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
    nodes.create(policies, &policy).await;
    let printed = shell(nodes, "sluice enforce pods --confirm", 1);
    contains(
        &printed,
        &["could cut pods off", "NetworkPolicy default/narrow"],
    );
    nodes.kubectl.ok(&["delete", "networkpolicy", "narrow"]);
}

async fn the_move_needs_each_confirmation(nodes: &Nodes) {
    let printed = shell(nodes, "yes | sluice enforce pods", 1);
    contains(
        &printed,
        &[
            "add --confirm=firewall,backups\n",
            &format!("{}:8443", NODES[1]),
        ],
    );

    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let definition = json!({
        "metadata": {"name": "ciliumnetworkpolicies.cilium.io"},
        "spec": {
            "group": "cilium.io",
            "scope": "Namespaced",
            "names": {"plural": "ciliumnetworkpolicies", "kind": "CiliumNetworkPolicy"},
            "versions": [{"name": "v2", "served": true, "storage": true, "schema": schema}],
        },
    });
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    nodes.create(definitions, &definition).await;
    let policies = "/apis/cilium.io/v2/namespaces/default/ciliumnetworkpolicies";
    until_status(&nodes.direct(0), policies, 200).await;
    let policy = json!({"apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy", "metadata": {"name": "egress"}});
    nodes.create(policies, &policy).await;
    let printed = shell(nodes, "sluice enforce pods --confirm=firewall,backups", 1);
    contains(
        &printed,
        &["cilium.io: default/egress", "add --confirm=policies\n"],
    );

    let printed = shell(nodes, &in_terminal(nodes, "y\nn\n"), 1);
    contains(&printed, &["add --confirm=backups,policies"]);
    let printed = shell(nodes, "sluice enforce pods --confirm --dry-run", 0);
    assert_eq!(printed.matches("Confirmed by --confirm").count(), 3);
    contains(
        &printed,
        &["would apply MutatingWebhookConfiguration sluice-pods"],
    );
}

/// A script that runs `sluice enforce pods` in a terminal, and types `answers`.
fn in_terminal(nodes: &Nodes, answers: &str) -> String {
    fs::write(nodes.path("answers"), answers).unwrap();
    "SHELL=/bin/sh script -qec 'sluice enforce pods' /dev/null <answers".to_owned()
}
