//! The chart and the static pod against a real apiserver, and then the metrics of its gateway.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};
use sluice_e2e::client::Client;
use sluice_e2e::kubectl::{Credential, Kubectl};
use sluice_e2e::parts::Parts;
use sluice_e2e::ports;
use sluice_e2e::sluice::{Gateway, binary};
use sluice_e2e::stack::Stack;

use super::kubelet::MountedPod;
use super::{deploy, json_of, metrics, repository, stack, succeeds, tool};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs helm and promtool"]
async fn the_chart_installs_and_monitoring_finds_its_metrics() {
    let parts = Parts::require(&["kube-apiserver", "kubectl"]);
    let dir = tempfile::tempdir().unwrap();
    let settings = "memoryLimit: 16Gi\nadmin:\n";
    let mut stack = stack(&parts, dir.path(), Some(metrics::RULES), settings);
    stack.start().await;
    let kubectl = stack.kubectl(&parts, "admin", &Credential::Certificate(&stack.pki.admin));

    // A kubelet needs no account for a static pod, but the apiserver does for this copy.
    kubectl.ok(&["-n", "kube-system", "create", "serviceaccount", "default"]);
    let pod = deploy("static-pod.yaml");
    kubectl.ok(&["create", "--validate=strict", "-f", pod.to_str().unwrap()]);

    chart_runs(&stack, &kubectl).await;
    metrics::check(&stack).await;
}

async fn chart_runs(stack: &Stack, kubectl: &Kubectl) {
    create_secret(stack, kubectl);
    let install = |kind: &str, values: Value| {
        fs::write(stack.dir.join("values.json"), values.to_string()).unwrap();
        let mut helm = tool("helm", &stack.dir);
        // No kubelet would run the check before an upgrade.
        helm.args(["upgrade", "--install", "--no-hooks", "sluice"])
            .arg(deploy("helm/sluice"));
        helm.args(["-f", "values.json", "--kubeconfig"])
            .arg(&kubectl.config);
        succeeds(&mut helm);
        let config = mount(stack, kubectl, kind);
        succeeds(
            Command::new(binary())
                .args(["check", "--config"])
                .arg(&config),
        );
        config
    };
    let apiserver = stack.apiservers.first().unwrap().port;
    let endpoints = [format!("https://127.0.0.1:{apiserver}")];
    install(
        "daemonset",
        json!({ "cluster": { "endpoints": endpoints } }),
    );

    let front = ports::free();
    let admin = ports::free();
    let limits = super::read(repository("config/examples/front/rules/limits.yaml"));
    let config = install(
        "deployment",
        json!({
            "hostNetwork": false,
            "cluster": { "name": "prod", "endpoints": endpoints },
            "rules": { "limits": limits },
            "auditPolicy": super::read(deploy("audit.policy")),
            "admin": { "readOnlyUsers": ["system:serviceaccount:default:prometheus"] },
            "config": {
                "listen": { "address": format!("127.0.0.1:{front}") },
                "admin": { "address": format!("127.0.0.1:{admin}") },
            },
        }),
    );
    assert!(super::read(&config).contains("policyFile"));
    kubectl.ok(&["create", "serviceaccount", "prometheus"]);
    let token = kubectl.ok(&["create", "token", "prometheus"]);
    let ca = &stack.pki.authority.ca;
    let scraper = Client::new(admin, ca, None).with_token(token.trim());
    let mut gateway = Gateway::new(&stack.dir.join("pod"), &config, scraper);
    gateway.start();
    gateway.ready().await;
    let user = Client::new(front, ca, Some(&stack.pki.admin));
    let nodes = user.once("GET", "/api/v1/nodes", "").await.unwrap();
    assert_eq!(nodes.status, 200, "{nodes:?}");
    let series = r#"sluice_request_total{cluster="prod",code="200",resource="nodes",verb="list"}"#;
    assert_eq!(gateway.metric(series).await, 1.0);
}

/// Lays out the volumes of the chart's pod, and returns its `--config`.
fn mount(stack: &Stack, kubectl: &Kubectl, kind: &str) -> PathBuf {
    let workload = json_of(kubectl, &["get", kind, "sluice"]);
    let spec = workload.pointer("/spec/template/spec");
    let pod = json!({"metadata": workload.get("metadata"), "spec": spec});
    MountedPod::new(kubectl, pod, &stack.dir.join("pod")).config()
}

fn create_secret(stack: &Stack, kubectl: &Kubectl) {
    let dir = stack.dir.join("secret");
    fs::create_dir(&dir).unwrap();
    let authority = &stack.pki.authority;
    for name in ["cluster-ca.crt", "client-ca.crt", "admin-ca.crt"] {
        fs::copy(&authority.ca, dir.join(name)).unwrap();
    }
    for name in ["server", "admin-server", "gateway"] {
        let leaf = authority.issue(name, &["system:masters"], &[]);
        fs::copy(leaf.cert, dir.join(format!("{name}.crt"))).unwrap();
        fs::copy(leaf.key, dir.join(format!("{name}.key"))).unwrap();
    }
    let files = format!("--from-file={}", dir.display());
    kubectl.ok(&["create", "secret", "generic", "sluice-tls", &files]);
}
