//! Two control-plane nodes as kubeadm sets them up, each in its own network namespace.
//!
//! The test's namespace is the rest of the network: it holds the bridge, the store and the clients.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rcgen::{ExtendedKeyUsagePurpose, SanType};
use serde_json::{Value, json};
use sluice_e2e::client::Client;
use sluice_e2e::host::{Host, create_bridge};
use sluice_e2e::kubectl::Kubectl;
use sluice_e2e::namespace::ip;
use sluice_e2e::parts::Parts;
use sluice_e2e::pki::{Authority, Leaf};
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::sluice::binary;

pub(super) const LIMIT: Duration = Duration::from_secs(120);
pub(super) const NODES: [&str; 2] = ["192.168.77.10", "192.168.77.11"];
pub(super) const CLUSTER_IP: &str = "10.96.0.1";
pub(super) const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
const BRIDGE: &str = "192.168.77.1";

const NODES_V6: [&str; 2] = ["fd00:77::10", "fd00:77::11"];

/// The IP families of the cluster's Services, the primary one first. With two, the nodes also have
/// names that resolve to both.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Families {
    V4,
    V6,
    V4V6,
    V6V4,
}

impl Families {
    pub(super) fn is_ipv6(self) -> bool {
        matches!(self, Self::V6 | Self::V6V4)
    }

    pub(super) fn is_dual(self) -> bool {
        matches!(self, Self::V4V6 | Self::V6V4)
    }

    /// A node's address in the primary family.
    pub(super) fn node(self, n: usize) -> &'static str {
        if self.is_ipv6() {
            NODES_V6[n]
        } else {
            NODES[n]
        }
    }

    fn ranges(self) -> &'static str {
        match self {
            Self::V4 => "10.96.0.0/12",
            Self::V6 => "fd00:96::/112",
            Self::V4V6 => "10.96.0.0/12,fd00:96::/112",
            Self::V6V4 => "fd00:96::/112,10.96.0.0/12",
        }
    }
}

fn with_port(ip: &str, port: &Value) -> String {
    let port = port.as_u64().unwrap().try_into().unwrap();
    SocketAddr::new(ip.parse().unwrap(), port).to_string()
}

pub(super) struct Nodes {
    pub(super) families: Families,
    // Fields drop in order: the processes go before their directory.
    apiservers: [Option<Process>; 2],
    hosts: Vec<Host>,
    _store: Process,
    parts: Parts,
    pub(super) ca: Authority,
    /// In `system:masters`, for the test's own requests.
    root: Leaf,
    pub(super) kubectl: Kubectl,
    pub(super) dir: tempfile::TempDir,
}

fn succeed(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

fn add_ipv6(dir: &std::path::Path, hosts: &[Host]) {
    ip("address add fd00:77::1/64 dev br0 nodad");
    let mut names = String::new();
    for (n, host) in hosts.iter().enumerate() {
        host.ip(&format!("address add {}/64 dev eth0 nodad", NODES_V6[n]));
        names += &format!("{} node-{n}\n{} node-{n}\n", NODES[n], NODES_V6[n]);
    }
    fs::write(dir.join("hosts"), names).unwrap();
}

fn serving(ca: &Authority, name: &str, addresses: &[&str]) -> Leaf {
    let names = [
        "kubernetes",
        "kubernetes.default.svc",
        "kubernetes.default.svc.cluster.local",
    ];
    ca.issue_with(name, &[], &names, |params| {
        let addresses = addresses.iter();
        let addresses = addresses.map(|it| SanType::IpAddress(it.parse().unwrap()));
        params.subject_alt_names.extend(addresses);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    })
}

impl Nodes {
    /// Call it only inside the test's own namespace. `flags` are added to kubeadm's.
    pub(super) async fn start(families: Families, flags: &[&str]) -> Nodes {
        let parts = Parts::require(&["kube-apiserver", "kubectl"]);
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path();
        create_bridge(BRIDGE);
        let hosts = vec![Host::add(at, NODES[0]).await, Host::add(at, NODES[1]).await];
        if families != Families::V4 {
            add_ipv6(at, &hosts);
        }
        let ca = Authority::new(at, "ca");
        fs::write(at.join("ca.key"), ca.key_pem()).unwrap();
        for (n, address) in NODES.iter().enumerate() {
            serving(
                &ca,
                &format!("apiserver-{n}"),
                &[address, NODES_V6[n], CLUSTER_IP],
            );
        }
        let _ = ca.issue("sa", &[], &[]);
        let _ = Authority::new(at, "front-proxy-ca").issue("front-proxy-client", &[], &[]);
        let etcd = Authority::new(at, "etcd-ca");
        serving(&etcd, "etcd", &[BRIDGE]);
        let _ = etcd.issue("etcd-client", &[], &[]);
        let store = format!(
            "metastore serve --data-dir store --listen-client-urls https://{BRIDGE}:2379 \
             --trusted-ca-file etcd-ca.crt --cert-file etcd.crt --key-file etcd.key"
        );
        let mut command = Command::new(binary());
        let store = Process::start("store", at, command.args(store.split(' ')).current_dir(at));
        let _ = ca.issue("kubernetes-admin", &["kubeadm:cluster-admins"], &[]);
        let server = format!("https://{}:6443", NODES[0]);
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "admin@kubernetes",
            "contexts": [{"name": "admin@kubernetes", "context": {"cluster": "kubernetes", "user": "admin"}}],
            "clusters": [{"name": "kubernetes", "cluster": {"server": server, "certificate-authority": "ca.crt"}}],
            "users": [{"name": "admin", "user":
                {"client-certificate": "kubernetes-admin.crt", "client-key": "kubernetes-admin.key"}}],
        });
        fs::write(at.join("admin.conf"), config.to_string()).unwrap();
        let mut nodes = Nodes {
            families,
            apiservers: [None, None],
            hosts,
            _store: store,
            kubectl: Kubectl::with_config(&parts, at, &at.join("admin.conf")),
            parts,
            root: ca.issue("super-admin", &["system:masters"], &[]),
            ca,
            dir,
        };
        (0..2).for_each(|n| nodes.spawn_apiserver(n, flags));
        nodes.until_ready(0).await;
        nodes.until_ready(1).await;
        let binding = json!({
            "metadata": {"name": "kubeadm:cluster-admins"},
            "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
            "subjects": [{"kind": "Group", "name": "kubeadm:cluster-admins"}],
        });
        let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
        nodes.create(bindings, &binding).await;
        nodes
    }

    fn spawn_apiserver(&mut self, n: usize, more: &[&str]) {
        let flags = format!(
            "--advertise-address={} --allow-privileged=true --authorization-mode=Node,RBAC \
             --client-ca-file=ca.crt --enable-admission-plugins=NodeRestriction \
             --enable-bootstrap-token-auth=true --etcd-cafile=etcd-ca.crt \
             --etcd-certfile=etcd-client.crt --etcd-keyfile=etcd-client.key \
             --etcd-servers=https://{BRIDGE}:2379 \
             --kubelet-client-certificate=super-admin.crt --kubelet-client-key=super-admin.key \
             --kubelet-preferred-address-types=InternalIP,ExternalIP,Hostname \
             --proxy-client-cert-file=front-proxy-client.crt --proxy-client-key-file=front-proxy-client.key \
             --requestheader-allowed-names=front-proxy-client \
             --requestheader-client-ca-file=front-proxy-ca.crt \
             --requestheader-extra-headers-prefix=X-Remote-Extra- \
             --requestheader-group-headers=X-Remote-Group --requestheader-username-headers=X-Remote-User \
             --secure-port=6443 --service-account-issuer=https://kubernetes.default.svc.cluster.local \
             --service-account-key-file=sa.pub --service-account-signing-key-file=sa.key \
             --service-cluster-ip-range={} \
             --tls-cert-file=apiserver-{n}.crt --tls-private-key-file=apiserver-{n}.key",
            self.families.node(n),
            self.families.ranges()
        );
        let mut command = self.on_node(n, self.parts.path("kube-apiserver"));
        command.args(flags.split(' ')).args(more);
        let name = format!("apiserver-{n}");
        let dir = self.dir.path();
        self.apiservers[n] = Some(Process::start(&name, dir, command.current_dir(dir)));
    }

    async fn until_ready(&self, n: usize) {
        until_status(&self.direct(n), "/readyz", 200).await;
    }

    /// Stops it as a kubelet does: SIGTERM, and SIGKILL if open watches keep it running.
    pub(super) async fn restart_apiserver(&mut self, n: usize, flags: &[&str]) {
        let old = self.apiservers[n].take().unwrap();
        old.signal(rustix::process::Signal::TERM);
        let direct = self.direct(n);
        eventually("the apiserver to stop listening", LIMIT, || async {
            let connected = direct.http2_pooled().await;
            connected.err().map(drop).ok_or("it listens".to_owned())
        })
        .await;
        drop(old);
        self.spawn_apiserver(n, flags);
        self.until_ready(n).await;
    }

    /// Runs `ip` on a node.
    pub(super) fn ip(&self, n: usize, arguments: &str) {
        self.hosts[n].ip(arguments);
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    pub(super) fn direct(&self, n: usize) -> Client {
        let client = Client::new(0, &self.ca.ca, Some(&self.root));
        client.with_address(&format!("{}:6443", NODES[n]))
    }

    pub(super) async fn create(&self, path: &str, object: &Value) {
        let response = self.direct(0).once("POST", path, object.to_string()).await;
        let response = response.unwrap();
        assert_eq!(response.status, 201, "{response:?}");
    }

    /// A program on a node. In a dual-stack cluster, it can resolve the nodes' names.
    fn on_node(&self, n: usize, program: impl AsRef<std::ffi::OsStr>) -> Command {
        if !self.families.is_dual() {
            return self.hosts[n].command(program);
        }
        let script = r#"mount --bind hosts /etc/hosts && exec "$0" "$@""#;
        let mut command = self.hosts[n].command("unshare");
        command.args(["--mount", "sh", "-c", script]).arg(program);
        command
    }

    /// `sluice` on a node, with arguments separated by spaces.
    pub(super) fn command(&self, n: usize, arguments: &str) -> Command {
        let mut command = self.on_node(n, binary());
        command.args(arguments.split(' '));
        command.current_dir(self.dir.path());
        command
    }

    /// Runs `sluice` on the first node, checks its exit code, and returns all that it printed.
    pub(super) fn sluice(&self, arguments: &str, code: i32) -> String {
        let output = self.command(0, arguments).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{arguments}: {text}");
        text
    }

    pub(super) fn copy(&self, from: &str, to: &str) {
        let mut command = Command::new("cp");
        succeed(command.args(["-r", from, to]).current_dir(self.dir.path()));
    }

    /// The ready addresses of the Service, selected as kube-proxy selects them.
    pub(super) async fn endpoints(&self) -> Vec<String> {
        let path = format!("{SLICES}?labelSelector=kubernetes.io%2Fservice-name%3Dkubernetes");
        let list = self.direct(1).once("GET", &path, "").await.unwrap().json();
        let mut found = Vec::new();
        for slice in list["items"].as_array().unwrap() {
            for endpoint in slice["endpoints"].as_array().into_iter().flatten() {
                let ip = &endpoint["addresses"][0];
                let port = &slice["ports"][0];
                if endpoint["conditions"]["ready"] != false && port["name"] == "https" {
                    found.push(with_port(ip.as_str().unwrap(), &port["port"]));
                }
            }
        }
        found.sort();
        found
    }

    pub(super) async fn until_endpoints(&self, nodes: &[usize], port: u16) {
        let wanted = nodes
            .iter()
            .map(|n| with_port(self.families.node(*n), &port.into()));
        let wanted: Vec<String> = wanted.collect();
        eventually(&format!("the endpoints {wanted:?}"), LIMIT, || async {
            let found = self.endpoints().await;
            (found == wanted).then_some(()).ok_or(format!("{found:?}"))
        })
        .await;
    }
}

pub(super) async fn until_status(client: &Client, path: &str, status: u16) {
    eventually(&format!("{status} from {path}"), LIMIT, || async {
        let response = client.once("GET", path, "").await;
        let response = response.map_err(|error| error.to_string())?;
        let is_expected = response.status == status;
        is_expected.then_some(()).ok_or(format!("{response:?}"))
    })
    .await;
}

#[track_caller]
pub(super) fn contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
}
