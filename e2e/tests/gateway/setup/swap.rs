//! The gateways go behind the HAProxy of three apiservers, and leave again.
//!
//! The nodes are addresses of one network namespace, so each replica listens only on its own.

mod hosts;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rcgen::SanType;
use rustix::process::Signal;
use serde_json::json;
use sluice_e2e::apiserver::{Apiserver, ClusterPki, Storage};
use sluice_e2e::client::Client;
use sluice_e2e::load::{Load, LoadRequest};
use sluice_e2e::namespace::in_namespace;
use sluice_e2e::parts::Parts;
use sluice_e2e::pki::{Authority, Leaf};
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::sluice::binary;
use sluice_e2e::store::Store;

use super::nodes::{LIMIT, SLICES, contains, until_status};

const NODES: [&str; 3] = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];
const BALANCER: &str = "10.0.0.9";
const CA: &str = "--ca-cert cluster-ca.crt --ca-key ca.key";
const NAMESPACE: &str = "/api/v1/namespaces/default";

/// The settings of kubeadm's "High Availability Considerations", with HAProxy's default intervals.
const HAPROXY: &str = "\
defaults
    mode tcp
    option redispatch
    retries 1
    timeout connect 5s
    timeout client 35s
    timeout server 35s
    timeout check 10s
frontend apiserver
    bind :7443
    default_backend apiservers
backend apiservers
    option httpchk
    http-check connect ssl
    http-check send meth GET uri /healthz
    http-check expect status 200
    balance roundrobin
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs haproxy and a network namespace; `make test-e2e` runs it where it has them"]
async fn gateways_go_behind_the_clusters_haproxy_and_restart_without_a_failed_request() {
    if !in_namespace() {
        return;
    }
    let cluster = Cluster::start().await;
    let apiservers = NODES.map(|node| format!("{node}:6443"));
    let balancer = cluster.balance(&apiservers).await;
    let printed = a_trial_grows_into_replicas(&cluster);
    assert_eq!(backends(&printed, '-'), apiservers);
    a_new_site_gets_the_same_steps(&cluster, &printed);

    let mut gateways = NODES.map(|node| cluster.install(node));
    // The site only observes, so the bypass is a note.
    let bypassed = "controlPlaneEndpoint 10.0.0.9:7443 reaches an apiserver";
    contains(
        &cluster.sluice("status --wait"),
        &[bypassed, "balancer: no;"],
    );
    drop(balancer);
    let balancer = cluster.balance(&backends(&printed, '+')).await;
    let status = cluster.sluice("status --wait");
    contains(&status, &["3 of 3", "reaches a replica", "balancer: yes;"]);
    assert!(!status.contains("of 4"), "{status}");
    for name in [BALANCER, "old.example.com"] {
        let anonymous = Client::new(7443, &cluster.pki.authority.ca, None).with_server_name(name);
        for path in ["/healthz", "/readyz"] {
            until_status(&anonymous, path, 200).await;
        }
    }
    status_counts_the_workers_that_use_the_gateways(&cluster).await;
    a_rolling_restart_fails_no_request(&cluster, &mut gateways).await;

    drop(balancer);
    let mut direct = cluster.command(cluster.parts.path("kubectl"), "get namespace default");
    succeed(direct.env("KUBECONFIG", "site/direct.kubeconfig:admin.conf"));

    let _balancer = cluster.balance(&backends(&printed, '-')).await;
    drop(gateways);
    the_trials_key_loses_its_power_with_its_rbac(&cluster).await;
    the_trial_moves_to_front_proxy(&cluster).await;
}

/// Returns what the second `init` printed.
fn a_trial_grows_into_replicas(cluster: &Cluster) -> String {
    let printed = cluster.sluice(&format!("init --observe {CA}"));
    contains(
        &printed,
        &[
            "controlPlaneEndpoint is 10.0.0.9:7443",
            "--identity impersonate",
            "site/direct.kubeconfig:admin.conf",
        ],
    );
    let rules = cluster.read("site/rules/cluster.yaml");
    contains(&rules, &["mode: frontProxy"]);
    assert_eq!(rules.matches("- url:").count(), 3, "{rules}");
    let direct = cluster.read("site/direct.kubeconfig");
    assert!(!direct.contains("users:"), "{direct}");
    cluster.kubectl("apply -f site/rbac.yaml -f site/admission.yaml");

    let printed = cluster.sluice(&format!("init --renew {CA} --replica {}", NODES.join(",")));
    contains(&printed, &["Do not use the chart", "To go back"]);
    let backup = "+ server NAME-direct 10.0.0.3:6443 ... backup fall 2 rise 10\n";
    contains(&printed, &[backup, "+ option allbackups\n"]);
    let config = cluster.read("site/sluice.yaml");
    contains(&config, &["\nshutdownDelay: 10s"]);
    assert!(!config.contains("\n  proxyProtocolFrom"), "{config}");
    printed
}

fn a_new_site_gets_the_same_steps(cluster: &Cluster, grown: &str) {
    let printed = cluster.sluice(&format!(
        "init --out new {CA} --replica {}",
        NODES.join(",")
    ));
    for sign in ['-', '+'] {
        assert_eq!(backends(&printed, sign), backends(grown, sign));
    }
    contains(&cluster.read("new/sluice.yaml"), &["\nshutdownDelay: 10s"]);
    contains(
        &cluster.read("new/rules/cluster.yaml"),
        &["mode: frontProxy"],
    );
}

/// The addresses in the `server` lines that `init` has marked with `sign`.
fn backends(printed: &str, sign: char) -> Vec<String> {
    let start = format!("  {sign} server NAME ");
    let lines = printed.lines().filter_map(|line| line.strip_prefix(&start));
    lines.map(|line| line.replace(" ...", "")).collect()
}

async fn status_counts_the_workers_that_use_the_gateways(cluster: &Cluster) {
    let control_plane = "node-role.kubernetes.io/control-plane";
    for (name, label) in [("moved", "a"), ("direct", "a"), ("first", control_plane)] {
        let node = json!({"metadata": {"name": name, "labels": {label: ""}}});
        let direct = &cluster.apiservers[0].direct;
        let created = direct.once("POST", "/api/v1/nodes", node.to_string());
        assert_eq!(created.await.unwrap().status, 201);
    }
    let authority = &cluster.pki.authority;
    let kubelets = ["moved", "first"].map(|name| {
        let key = authority.issue(&format!("system:node:{name}"), &["system:nodes"], &[]);
        // Like a kubelet with its one connection, it stays at one replica.
        Client::new(0, &authority.ca, Some(&key)).with_address("10.0.0.1:8443")
    });
    eventually("one of two workers", LIMIT, || async {
        for kubelet in &kubelets {
            until_status(kubelet, "/version", 200).await;
        }
        let status = cluster.sluice("status --wait");
        let is_counted = status.contains("workers: 1 of 2");
        is_counted.then_some(()).ok_or(status)
    })
    .await;
}

async fn a_rolling_restart_fails_no_request(cluster: &Cluster, gateways: &mut [Process]) {
    let client = cluster.balanced();
    let request = |number: usize| {
        let mut request = LoadRequest::create_configmap(number);
        request.path += "?dryRun=All";
        request
    };
    let writes = Load::with_requests(&client, 1, request).paced();
    for (gateway, node) in gateways.iter_mut().zip(NODES) {
        let logged_before = cluster.read("haproxy.log").len();
        let log = || cluster.read("haproxy.log").split_off(logged_before);
        gateway.signal(Signal::TERM);
        // New connections, which the load makes only after a GOAWAY.
        let began = Instant::now();
        while !gateway.has_ended() {
            assert!(began.elapsed() < LIMIT, "{}", gateway.log_tail(20));
            let response = client.once("GET", NAMESPACE, "").await.unwrap();
            assert_eq!(response.status, 200, "{response:?}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        assert!(gateway.wait_exit(LIMIT).success());
        // HAProxy's retry could hide a port that had closed before the check failed.
        let reason = format!("{node} is DOWN, reason: Layer7 wrong status, code: 503");
        contains(&log(), &[&reason]);
        *gateway = cluster.run(node);
        let is_up = format!("{node} is UP");
        eventually(&is_up, LIMIT, || async {
            log().contains(&is_up).then_some(()).ok_or_else(log)
        })
        .await;
        cluster.sluice("status --wait");
        writes.more(10).await;
    }
    writes.end("writes").await;
}

async fn the_trials_key_loses_its_power_with_its_rbac(cluster: &Cluster) {
    cluster.sluice(&format!(
        "init --observe --identity impersonate --out trial {CA}"
    ));
    cluster.kubectl("apply -f trial/rbac.yaml");
    let key = Leaf {
        cert: cluster.dir.path().join("trial/tls/gateway.crt"),
        key: cluster.dir.path().join("trial/tls/gateway.key"),
        public_key: Default::default(),
    };
    let gateway = Client::new(7443, &cluster.pki.authority.ca, Some(&key));
    until_status(&gateway, "/api/v1/secrets", 200).await;
    cluster.kubectl("delete -f trial/rbac.yaml");
    until_status(&gateway, "/api/v1/secrets", 403).await;
}

/// As in "Move from impersonate to frontProxy", with the site `new` as the second one.
async fn the_trial_moves_to_front_proxy(cluster: &Cluster) {
    let dir = cluster.dir.path();
    for file in ["tls/gateway.crt", "tls/gateway.key", "rules/cluster.yaml"] {
        fs::copy(dir.join("new").join(file), dir.join("trial").join(file)).unwrap();
    }
    let mut print = cluster.command(
        &binary(),
        "check --config trial/sluice.yaml --print-rbac it",
    );
    fs::write(dir.join("trial/rbac.yaml"), succeed(&mut print)).unwrap();
    cluster.kubectl("apply -f trial/rbac.yaml");
    let report = eventually("a clean check", LIMIT, || async {
        let mut check = cluster.command(&binary(), "check --config trial/sluice.yaml --live");
        let output = check.output().unwrap();
        let report = format!("{output:?}");
        if output.status.success() {
            Ok(report)
        } else {
            Err(report)
        }
    })
    .await;
    contains(&report, &["authenticates the gateway as system:sluice"]);
}

/// Returns the command's standard output.
fn succeed(command: &mut Command) -> String {
    let output = tokio::task::block_in_place(|| command.output()).unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

struct Cluster {
    // Fields drop in order: the processes go before their directory.
    apiservers: Vec<Apiserver>,
    _store: Store,
    pki: ClusterPki,
    parts: Parts,
    dir: tempfile::TempDir,
}

impl Cluster {
    async fn start() -> Cluster {
        let parts = Parts::require(&["kube-apiserver", "kubectl"]);
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path();
        let mut pki = ClusterPki::new(at, &[]);
        fs::write(at.join("ca.key"), pki.authority.key_pem()).unwrap();
        let names = ["old.example.com"];
        pki.serving = pki.authority.issue_with("serving", &[], &names, |params| {
            let hosts = NODES.iter().chain([&BALANCER]);
            let addresses = hosts.map(|host| SanType::IpAddress(host.parse().unwrap()));
            params.subject_alt_names.extend(addresses);
        });
        let proxies = Authority::new(at, "front-proxy-ca");
        fs::write(at.join("front-proxy-ca.key"), proxies.key_pem()).unwrap();
        let mut store = Store::new(at, None);
        store.start(&[]).await;
        let storage = Storage {
            url: store.url(),
            tls: None,
        };
        succeed(Command::new("ip").args(["address", "add", BALANCER, "dev", "lo"]));
        let mut apiservers = Vec::new();
        for node in NODES {
            succeed(Command::new("ip").args(["address", "add", node, "dev", "lo"]));
            let name = format!("apiserver-{node}");
            let mut apiserver = Apiserver::new(&name, &parts, at, &pki, &storage, &[]);
            for flag in [
                &format!("--bind-address={node}"),
                &format!("--advertise-address={node}"),
                &format!("--requestheader-client-ca-file={}", proxies.ca.display()),
                "--requestheader-allowed-names=front-proxy-client",
                "--requestheader-username-headers=X-Remote-User",
                "--requestheader-group-headers=X-Remote-Group",
                "--requestheader-extra-headers-prefix=X-Remote-Extra-",
                "--secure-port=6443",
                "--authorization-mode=Node,RBAC",
                "--endpoint-reconciler-type=lease",
                "--service-cluster-ip-range=10.96.0.0/24",
            ] {
                apiserver.replace_flag(flag);
            }
            let direct = apiserver.direct.clone();
            apiserver.direct = direct.with_address(&format!("{node}:6443"));
            apiserver.start();
            apiserver.ready().await;
            apiservers.push(apiserver);
        }
        let cluster = Cluster {
            apiservers,
            _store: store,
            pki,
            parts,
            dir,
        };
        cluster.finish_as_kubeadm().await;
        cluster
    }

    /// Writes `admin.conf` and `kubeadm-config`, and waits for what the apiservers publish.
    async fn finish_as_kubeadm(&self) {
        let admin = &self.pki.admin;
        // The namespace resolves no other name.
        let server = "https://localhost:7443";
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "it",
            "contexts": [{"name": "it", "context": {"cluster": "it", "user": "kubernetes-admin"}}],
            "clusters": [{"name": "it", "cluster": {"server": server, "certificate-authority": "cluster-ca.crt"}}],
            "users": [{"name": "kubernetes-admin", "user": {"client-certificate": admin.cert, "client-key": admin.key}}],
        });
        fs::write(self.dir.path().join("admin.conf"), config.to_string()).unwrap();
        let direct = &self.apiservers[0].direct;
        let maps = "/api/v1/namespaces/kube-system/configmaps";
        let published = format!("{maps}/extension-apiserver-authentication");
        until_status(direct, &published, 200).await;
        let settings = "kind: ClusterConfiguration\ncontrolPlaneEndpoint: 10.0.0.9:7443\n";
        let map = json!({"metadata": {"name": "kubeadm-config"}, "data": {"ClusterConfiguration": settings}});
        let response = direct.once("POST", maps, map.to_string()).await.unwrap();
        assert_eq!(response.status, 201, "{response:?}");
        eventually("three published apiservers", LIMIT, || async {
            let response = direct.once("GET", SLICES, "").await.unwrap();
            let slices = String::from_utf8_lossy(&response.body).into_owned();
            let has_all = NODES.iter().all(|node| slices.contains(*node));
            has_all.then_some(()).ok_or(slices)
        })
        .await;
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap()
    }

    fn command(&self, program: &Path, arguments: &str) -> Command {
        let mut command = Command::new(program);
        command.args(arguments.split(' '));
        command.current_dir(self.dir.path());
        command.env("HOME", self.dir.path());
        command.env("KUBECONFIG", "admin.conf");
        command
    }

    fn sluice(&self, arguments: &str) -> String {
        succeed(&mut self.command(&binary(), arguments))
    }

    fn kubectl(&self, arguments: &str) {
        succeed(&mut self.command(self.parts.path("kubectl"), arguments));
    }

    fn balanced(&self) -> Client {
        Client::new(7443, &self.pki.authority.ca, Some(&self.pki.admin))
    }

    /// Starts HAProxy with these backends, each named after its node.
    async fn balance(&self, backends: &[String]) -> Process {
        let servers = NODES.iter().zip(backends);
        let servers = servers.map(|(node, to)| format!("    server {node} {to} check verify none"));
        let config = format!("{HAPROXY}{}\n", Vec::from_iter(servers).join("\n"));
        fs::write(self.dir.path().join("haproxy.cfg"), config).unwrap();
        let mut command = self.command(Path::new("haproxy"), "-db -f haproxy.cfg");
        let process = Process::start("haproxy", self.dir.path(), &mut command);
        until_status(&self.balanced(), NAMESPACE, 200).await;
        process
    }

    /// Gives a node its copy of the site, with a short drain, and starts its gateway.
    fn install(&self, node: &str) -> Process {
        succeed(&mut self.command(Path::new("cp"), &format!("-r site {node}")));
        let config = self.read("site/sluice.yaml");
        let config = config.replace("address: \":", &format!("address: \"{node}:"));
        let file = self.dir.path().join(node).join("sluice.yaml");
        fs::write(file, config + "drainTimeout: 4s\n").unwrap();
        self.run(node)
    }

    fn run(&self, node: &str) -> Process {
        let mut command = self.command(&binary(), &format!("run --config {node}/sluice.yaml"));
        Process::start(&format!("gateway-{node}"), self.dir.path(), &mut command)
    }
}
