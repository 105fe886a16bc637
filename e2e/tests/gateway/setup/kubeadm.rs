//! The three commands on a kubeadm cluster, and pods that then use the gateways.

use std::fs;

use serde_json::json;
use sluice_e2e::client::Client;
use sluice_e2e::pki::Leaf;
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::robust::replicas::in_namespace;

use super::findings;
use super::nodes::{CLUSTER_IP, Families, LIMIT, NODES, Nodes, contains, until_status};

const INIT: &str = "init --kubeconfig admin.conf --ca-cert ca.crt --ca-key ca.key --listen :8443 \
                    --admin-listen :9443 --identity impersonate --out site";

const APPLY: [&str; 3] = ["apply", "-f", "-"];
const UNREACHED: &str = "it reaches the webhook of no replica";

const RULE: &str = "\
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata: {name: pods}
spec:
  cluster: kubernetes
  rules:
  - name: discovery
    match: {users: ['system:serviceaccount:default:app'], nonResourcePaths: [/apis]}
    rate: {perSecond: 0.01, burst: 2}
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs network namespaces; `make test-e2e` runs it where it can create them"]
async fn three_commands_protect_a_kubeadm_cluster() {
    if !in_namespace() {
        return;
    }
    let nodes = Nodes::start(Families::V4, &[]).await;
    init(&nodes).await;
    findings::init_loses_nothing(&nodes, &format!("{INIT} --replica {}", NODES[0]));

    let mut first = run(&nodes, 0);
    a_gateway_without_permissions_is_not_ready(&nodes).await;
    grant(&nodes).await;
    until_status(&admin(&nodes, 0), "/readyz", 200).await;
    a_network_policy_is_named(&nodes).await;
    nodes.until_endpoints(&[0, 1], 6443).await;
    until_gauges(&nodes, 0, 0).await;

    nodes.kubectl.ok_with(&APPLY, &nodes.read("site/pods.yaml"));
    let second = run(&nodes, 1);
    nodes.until_endpoints(&[0, 1], 8443).await;
    until_gauges(&nodes, 1, 2).await;
    let token = token(&nodes);
    for address in nodes.endpoints().await {
        a_pod_is_limited(&nodes, &address, &token).await;
    }
    defaults_fit_kubeadm(&nodes);
    every_apiserver_is_discovered_and_tried(&nodes).await;
    findings::check_names_each_mistake(&nodes).await;

    second.signal(rustix::process::Signal::TERM);
    until_logged(&nodes, 1, "withdrew from the kubernetes Service").await;
    assert_eq!(nodes.endpoints().await, [format!("{}:8443", NODES[0])]);
    first.kill();
    nodes.until_endpoints(&[0, 1], 6443).await;
    pods_work(&nodes, &token).await;
    contains(&nodes.sluice(findings::CHECK, 1), &[UNREACHED]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts apiservers, and needs network namespaces; run it with `make rollout`"]
async fn the_service_moves_to_the_gateways_and_back() {
    move_and_return(Families::V4).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts apiservers, and needs network namespaces; run it with `make rollout`"]
async fn the_service_moves_to_the_gateways_and_back_on_ipv6() {
    move_and_return(Families::V6).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts apiservers, and needs network namespaces; run it with `make rollout`"]
async fn the_service_moves_to_the_gateways_and_back_on_dual_stack() {
    move_and_return(Families::V4V6).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts apiservers, and needs network namespaces; run it with `make rollout`"]
async fn the_service_moves_to_the_gateways_and_back_on_dual_stack_with_ipv6_first() {
    move_and_return(Families::V6V4).await;
}

async fn move_and_return(families: Families) {
    if !in_namespace() {
        return;
    }
    let mut nodes = Nodes::start(families, &[]).await;
    init(&nodes).await;
    grant(&nodes).await;
    let token = token(&nodes);
    let gateways = [run(&nodes, 0), run(&nodes, 1)];
    let objects = nodes.read("site/pods.yaml");
    nodes.kubectl.ok_with(&APPLY, &objects);
    nodes.until_endpoints(&[0, 1], 8443).await;
    for n in 0..2 {
        nodes.restart_apiserver(n, &[]).await;
        nodes.until_endpoints(&[0, 1], 8443).await;
    }
    pods_work(&nodes, &token).await;
    an_apiserver_that_cannot_reach_the_webhooks_is_named(&nodes).await;

    drop(gateways);
    nodes.until_endpoints(&[0, 1], 6443).await;
    pods_work(&nodes, &token).await;
    let _gateway = run(&nodes, 0);
    nodes.until_endpoints(&[0], 8443).await;
    until_gauges(&nodes, 1, 1).await;

    nodes.kubectl.ok_with(&["delete", "-f", "-"], &objects);
    nodes.until_endpoints(&[0, 1], 6443).await;
    until_gauges(&nodes, 0, 0).await;
    pods_work(&nodes, &token).await;
}

async fn an_apiserver_that_cannot_reach_the_webhooks_is_named(nodes: &Nodes) {
    let family = if nodes.families.is_ipv6() { "-6" } else { "-4" };
    // A node with a name is reached in either family.
    let families = if nodes.families.is_dual() {
        &["-4", "-6"][..]
    } else {
        &[family]
    };
    let block = |verb: &str| {
        for family in families {
            nodes.ip(1, &format!("{family} rule {verb} dport 8443 prohibit"));
        }
    };
    block("add");
    let report = nodes.sluice(findings::CHECK, 1);
    contains(
        &report,
        &["it does not reach the webhook of", "sends pods to"],
    );
    block("delete");
}

/// Waits until the first replica reports these values.
async fn until_gauges(nodes: &Nodes, applied: u8, gateways: u8) {
    let wanted = [
        ("applied", applied),
        ("gateways", gateways),
        ("unpublished", 0),
    ];
    let wanted = wanted
        .map(|(name, value)| format!("sluice_service_{name}{{cluster=\"kubernetes\"}} {value}"));
    eventually(&wanted.join(", "), LIMIT, || async {
        let response = admin(nodes, 0).once("GET", "/metrics", "").await;
        let body = response.map_err(|error| error.to_string())?.body;
        let metrics = String::from_utf8_lossy(&body);
        let found = Vec::from_iter(
            metrics
                .lines()
                .filter(|line| line.starts_with("sluice_service_")),
        );
        let agrees = wanted.iter().all(|series| found.contains(&series.as_str()));
        agrees.then_some(()).ok_or(found.join("\n"))
    })
    .await;
}

async fn a_network_policy_is_named(nodes: &Nodes) {
    for (name, ports) in [
        ("narrow", json!([{"port": 6443}])),
        ("wide", json!([{"port": 6443}, {"port": 8443}])),
    ] {
        let spec =
            json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"ports": ports}]});
        let policy = json!({"metadata": {"name": name}, "spec": spec});
        let policies = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
        nodes.create(policies, &policy).await;
    }
    let report = nodes.sluice(findings::CHECK, 0);
    contains(&report, &["the NetworkPolicy default/narrow lets pods"]);
    assert!(!report.contains("default/wide"), "{report}");
}

/// The slice lists gateways, and the rules name only one apiserver.
async fn every_apiserver_is_discovered_and_tried(nodes: &Nodes) {
    nodes.copy("site", "one");
    let cluster = nodes.read("one/rules/cluster.yaml");
    let lines = cluster.split_inclusive('\n');
    let cluster = String::from_iter(lines.filter(|line| !line.contains(NODES[1])));
    fs::write(nodes.path("one/rules/cluster.yaml"), cluster).unwrap();
    let [first, second] = NODES;
    let line = format!("https://{second}:6443 sends pods to {first}:8443, {second}:8443");
    eventually(&line, LIMIT, || async {
        let output = nodes
            .command(0, "check --config one/sluice.yaml --live")
            .output()
            .unwrap();
        let is_tried = String::from_utf8_lossy(&output.stdout).contains(&line);
        is_tried.then_some(()).ok_or(format!("{output:?}"))
    })
    .await;
}

/// Runs the first command, and gives each node its copy.
async fn init(nodes: &Nodes) {
    nodes.until_endpoints(&[0, 1], 6443).await;
    let admin = nodes
        .ca
        .issue("other-admin", &["kubeadm:cluster-admins"], &[]);
    let admin = Client::new(0, &nodes.ca.ca, Some(&admin));
    let admin = admin.with_address(&format!("{}:6443", NODES[0]));
    let published = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    until_status(&admin, published, 200).await;
    until_status(
        &admin,
        "/api/v1/namespaces/default/services/kubernetes",
        200,
    )
    .await;
    let mut hosts = [0, 1].map(|n| nodes.families.node(n));
    let mut init = INIT.to_owned();
    if nodes.families.is_dual() {
        hosts = ["node-0", "node-1"];
        init.extend(hosts.map(|host| format!(" --apiserver https://{host}:6443")));
    }
    init += &format!(" --replica {}", hosts.join(","));
    nodes.sluice(&init, 0);
    let cluster = nodes.read("site/rules/cluster.yaml");
    contains(&cluster, &hosts);
    contains(
        &cluster,
        &["anonymous: true", "constrainedImpersonation: true"],
    );
    fs::write(nodes.path("site/rules/limits.yaml"), RULE).unwrap();
    nodes.copy("site", "site-0");
    nodes.copy("site", "site-1");
}

fn defaults_fit_kubeadm(nodes: &Nodes) {
    let named = nodes.read("admin.conf").replace(NODES[0], "localhost");
    fs::write(nodes.path("named.conf"), named).unwrap();
    let init = "init --kubeconfig named.conf --ca-cert ca.crt --ca-key ca.key --out defaults";
    nodes.sluice(init, 0);
    let cluster = nodes.read("defaults/rules/cluster.yaml");
    contains(&cluster, &NODES);
    contains(&cluster, &["discovery:"]);
    assert!(!cluster.contains("localhost"), "{cluster}");
    contains(&cluster, &["mode: frontProxy", "passTokens: true"]);
    contains(
        &nodes.read("defaults/rules/cache.yaml"),
        &["authorization: {local: true}"],
    );
}

/// Runs the second command.
async fn grant(nodes: &Nodes) {
    let objects = nodes.read("site/admission.yaml") + &nodes.read("site/rbac.yaml");
    nodes.kubectl.ok_with(&APPLY, &objects);
    let report = eventually("a clean check", LIMIT, || async {
        let output = nodes.command(0, findings::CHECK).output().unwrap();
        let report = String::from_utf8(output.stdout).unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        output.status.success().then_some(report).ok_or(errors)
    })
    .await;
    let passed = report.matches("authenticates the gateway as sluice-gateway");
    assert_eq!(passed.count(), 2, "{report}");
    let findings = super::checklist::without_checklist(&report);
    assert!(!findings.contains("warning"), "{report}");
}

/// Runs the third command.
fn run(nodes: &Nodes, n: usize) -> Process {
    let mut command = nodes.command(n, &format!("run --config site-{n}/sluice.yaml"));
    Process::start(&format!("sluice-{n}"), nodes.dir.path(), &mut command)
}

fn admin(nodes: &Nodes, n: usize) -> Client {
    let operator = Leaf {
        cert: nodes.path("site/tls/operator.crt"),
        key: nodes.path("site/tls/operator.key"),
        public_key: Default::default(),
    };
    let client = Client::new(0, &nodes.path("site/tls/admin-ca.crt"), Some(&operator));
    let client = client.with_address(&format!("{}:9443", NODES[n]));
    client.with_server_name(NODES[n])
}

async fn until_logged(nodes: &Nodes, n: usize, text: &str) {
    eventually(text, LIMIT, || async {
        let log = nodes.read(&format!("sluice-{n}.log"));
        log.contains(text).then_some(()).ok_or(log)
    })
    .await;
}

async fn a_gateway_without_permissions_is_not_ready(nodes: &Nodes) {
    let missing = [
        "impersonate serviceaccounts",
        "impersonate uids.authentication.k8s.io",
        "create tokenreviews.authentication.k8s.io",
        "watch endpointslices.discovery.k8s.io",
        "--print-rbac kubernetes | kubectl apply -f -",
    ];
    contains(&nodes.sluice(findings::CHECK, 1), &missing);
    for text in missing {
        until_logged(nodes, 0, text).await;
    }
    // The log may be from one apiserver, while the other has not been checked yet.
    eventually("the reason", LIMIT, || async {
        let response = admin(nodes, 0).once("GET", "/readyz", "").await.unwrap();
        assert_eq!(response.status, 500, "{response:?}");
        let reason = String::from_utf8_lossy(&response.body).into_owned();
        let is_named = reason.contains("sluice-gateway may not impersonate anyone");
        is_named.then_some(()).ok_or(reason)
    })
    .await;
    let printed = nodes.sluice("check --config site/sluice.yaml --print-rbac kubernetes", 0);
    assert_eq!(printed, nodes.read("site/rbac.yaml"));
}

fn token(nodes: &Nodes) -> String {
    nodes.kubectl.ok(&["create", "serviceaccount", "app"]);
    let token = nodes.kubectl.ok(&["create", "token", "app"]);
    token.trim().to_owned()
}

/// A client with the in-cluster configuration, whose connection kube-proxy sent to `endpoint`.
fn pod(nodes: &Nodes, endpoint: &str) -> Client {
    let client = Client::new(0, &nodes.ca.ca, None).with_address(endpoint);
    if nodes.families.is_ipv6() {
        return client.with_server_name("kubernetes.default.svc");
    }
    client.with_server_name(CLUSTER_IP)
}

async fn pods_work(nodes: &Nodes, token: &str) {
    let endpoints = nodes.endpoints().await;
    assert!(!endpoints.is_empty());
    for endpoint in endpoints {
        let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
        let pod = pod(nodes, &endpoint).with_token(token);
        let review = pod.once("POST", path, "{}").await.unwrap().json();
        let user = &review["status"]["userInfo"]["username"];
        assert_eq!(user, "system:serviceaccount:default:app", "{review}");
    }
}

async fn a_pod_is_limited(nodes: &Nodes, endpoint: &str, token: &str) {
    let anonymous = pod(nodes, endpoint).with_server_name("kubernetes.default.svc.cluster.local");
    let health = anonymous.once("GET", "/healthz", "").await.unwrap();
    assert_eq!(health.status, 200, "{health:?}");
    let pod = pod(nodes, endpoint).with_token(token);
    for status in [200, 200, 429] {
        let response = pod.once("GET", "/apis", "").await.unwrap();
        assert_eq!(response.status, status, "{response:?}");
        let origin = response.headers.get("x-sluice-origin");
        assert_eq!(origin.is_some_and(|it| it == "limit"), status == 429);
    }
}
