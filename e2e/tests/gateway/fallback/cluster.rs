//! Three control-plane nodes as kubeadm sets them up, each with a gateway on the site of `init`.
//! The test's own namespace has HAProxy, etcd and the clients.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use rcgen::{CertificateParams, SanType};
use serde_json::{Value, json};
use sluice_e2e::apiserver::{Apiserver, ClusterPki, Storage};
use sluice_e2e::client::Client;
use sluice_e2e::host::{Host, create_bridge};
use sluice_e2e::kubectl::Kubectl;
use sluice_e2e::parts::Parts;
use sluice_e2e::pki::{Authority, Leaf};
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::robust::replicas::channel;
use sluice_e2e::sluice::binary;
use sluice_e2e::workload::make;
use sluice_metastore::etcd::client::etcdserverpb as pb;
use tokio::task::block_in_place;

use super::balancer::Balancer;
use super::network::ready_endpoints;

pub(super) const LIMIT: Duration = Duration::from_secs(90);
pub(super) const BALANCER: &str = "10.0.0.10";
pub(super) const CLUSTER_IP: &str = "10.96.0.1";
const NODES: [&str; 3] = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];
const ETCD: &str = "http://10.0.0.10:2379";
const SLICE_KEY: &str = "/registry/endpointslices/default/kubernetes";

/// The apiservers' copy of the front proxy's CA, which they reload when it changes.
const TRUSTED_PROXIES: &str = "trusted-proxies.crt";

const APISERVER_FLAGS: [&str; 13] = [
    "--bind-address=0.0.0.0",
    "--secure-port=6443",
    "--authorization-mode=Node,RBAC",
    "--enable-admission-plugins=NodeRestriction",
    "--endpoint-reconciler-type=lease",
    "--service-cluster-ip-range=10.96.0.0/12",
    "--requestheader-allowed-names=front-proxy-client",
    "--requestheader-username-headers=X-Remote-User",
    "--requestheader-group-headers=X-Remote-Group",
    "--requestheader-extra-headers-prefix=X-Remote-Extra-",
    // The manual asks for these two before a restart.
    "--shutdown-delay-duration=3s",
    "--shutdown-watch-termination-grace-period=5s",
    // The test reads the slice's history from etcd.
    "--storage-media-type=application/json",
];

pub(super) struct Node {
    // Fields drop in order: the processes go before their namespace.
    pub(super) gateway: Option<Process>,
    pub(super) apiserver: Apiserver,
    host: Host,
    address: &'static str,
}

pub(super) struct Cluster {
    // Fields drop in order: the processes go before their directory.
    balancer: Balancer,
    pub(super) nodes: Vec<Node>,
    pub(super) etcd: Option<Process>,
    pub(super) pki: ClusterPki,
    front_proxy: Authority,
    parts: Parts,
    dir: tempfile::TempDir,
}

pub(super) async fn until_exists(client: &Client, path: &str) {
    eventually(path, LIMIT, || async {
        let response = client.once("GET", path, "").await;
        let status = response.map_err(|error| error.to_string())?.status;
        (status == 200).then_some(()).ok_or(status.to_string())
    })
    .await;
}

fn add_api_addresses(params: &mut CertificateParams) {
    let addresses = NODES.iter().chain(&[BALANCER, CLUSTER_IP]);
    let names = addresses.map(|address| SanType::IpAddress(address.parse().unwrap()));
    params.subject_alt_names.extend(names);
}

/// Returns the command's standard output.
fn succeed(command: &mut Command) -> String {
    let output = block_in_place(|| command.output()).unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Leaves an equal file alone, so that nothing reloads it.
fn update_file(from: &Path, to: &Path) {
    let contents = fs::read(from).unwrap();
    if fs::read(to).ok().as_ref() != Some(&contents) {
        fs::write(to, contents).unwrap();
    }
}

impl Node {
    async fn new(address: &'static str, parts: &Parts, dir: &Path, pki: &ClusterPki) -> Node {
        let storage = Storage {
            url: ETCD.to_owned(),
            tls: None,
        };
        let trusted = dir.join(TRUSTED_PROXIES);
        let flags = [format!(
            "--requestheader-client-ca-file={}",
            trusted.display()
        )];
        let name = format!("apiserver-{address}");
        let mut apiserver = Apiserver::new(&name, parts, dir, pki, &storage, &flags);
        for flag in APISERVER_FLAGS {
            apiserver.replace_flag(flag);
        }
        apiserver.replace_flag(&format!("--advertise-address={address}"));
        let direct = apiserver.direct.clone();
        apiserver.direct = direct.with_address(&format!("{address}:6443"));
        Node {
            gateway: None,
            apiserver,
            host: Host::add(dir, address).await,
            address,
        }
    }
}

impl Cluster {
    /// Call it only inside the test's own namespace.
    pub(super) async fn start() -> Cluster {
        let parts = Parts::require(&["kube-apiserver", "kubectl", "etcd"]);
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        create_bridge(BALANCER);
        let mut pki = ClusterPki::new(dir, &[]);
        let names = ["kubernetes", "kubernetes.default.svc"];
        pki.serving = pki
            .authority
            .issue_with("serving", &[], &names, add_api_addresses);
        fs::write(dir.join("cluster-ca.key"), pki.authority.key_pem()).unwrap();
        let front_proxy = Authority::new(dir, "front-proxy-ca");
        fs::write(dir.join("front-proxy-ca.key"), front_proxy.key_pem()).unwrap();
        let mut nodes = Vec::new();
        for address in NODES {
            nodes.push(Node::new(address, &parts, dir, &pki).await);
        }
        let mut cluster = Cluster {
            balancer: Balancer::start(dir, &NODES),
            nodes,
            etcd: None,
            pki,
            front_proxy,
            parts,
            dir: home,
        };
        cluster.start_control_plane().await;
        cluster.finish_as_kubeadm().await;
        cluster.install_gateways().await;
        cluster
    }

    /// Starts etcd and the apiservers that do not run, all at once, with kubeadm's trust.
    pub(super) async fn start_control_plane(&mut self) {
        update_file(&self.front_proxy.ca, &self.path(TRUSTED_PROXIES));
        if self.etcd.is_none() {
            let mut etcd = Command::new(self.parts.path("etcd"));
            etcd.args([
                "--listen-client-urls",
                ETCD,
                "--advertise-client-urls",
                ETCD,
            ]);
            etcd.args(["--log-level=error", "--watch-progress-notify-interval=5s"]);
            let dir = self.dir.path();
            self.etcd = Some(Process::start("etcd", dir, etcd.current_dir(dir)));
        }
        for node in &mut self.nodes {
            if node.apiserver.process().is_none() {
                node.apiserver.start_on(&node.host);
            }
        }
        for node in &mut self.nodes {
            node.apiserver.ready().await;
        }
    }

    /// Writes `admin.conf` and `kubeadm-config`, and waits for what the apiservers publish.
    async fn finish_as_kubeadm(&self) {
        let admin = &self.pki.admin;
        let server = format!("https://{BALANCER}:6443");
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "it",
            "contexts": [{"name": "it", "context": {"cluster": "it", "user": "admin"}}],
            "clusters": [{"name": "it", "cluster": {"server": server, "certificate-authority": "cluster-ca.crt"}}],
            "users": [{"name": "admin", "user": {"client-certificate": admin.cert, "client-key": admin.key}}],
        });
        fs::write(self.path("admin.conf"), config.to_string()).unwrap();
        let maps = "/api/v1/namespaces/kube-system/configmaps";
        let published = format!("{maps}/extension-apiserver-authentication");
        until_exists(self.direct(), &published).await;
        let settings =
            format!("kind: ClusterConfiguration\ncontrolPlaneEndpoint: {BALANCER}:6443\n");
        let map = json!({"metadata": {"name": "kubeadm-config"}, "data": {"ClusterConfiguration": settings}});
        make(self.direct(), maps, &map).await;
        self.until_service_lists(6443).await;
        self.balancer.until_up(6443).await;
    }

    /// The steps of the manual, from `init` to the move of the pods.
    async fn install_gateways(&mut self) {
        let ca = "--ca-cert cluster-ca.crt --ca-key cluster-ca.key";
        let printed = self.sluice(&format!("init {ca} --replica {}", NODES.join(",")));
        self.kubectl("apply -f site/rbac.yaml -f site/admission.yaml");
        // With open watches, each stop of a gateway would otherwise take most of a minute.
        let config = fs::read_to_string(self.path("site/sluice.yaml")).unwrap();
        fs::write(self.path("site/sluice.yaml"), config + "drainTimeout: 4s\n").unwrap();
        for address in NODES {
            let mut copy = Command::new("cp");
            succeed(copy.arg("-r").args([self.path("site"), self.path(address)]));
        }
        self.start_gateways();
        self.balancer.swap(&printed);
        self.balancer.until_up(8443).await;
        self.kubectl("apply -f site/pods.yaml");
        self.until_gateways_are_in_use().await;
        self.sluice("status --wait");
    }

    /// Starts the gateways that do not run, with the certificates of `init`.
    pub(super) fn start_gateways(&mut self) {
        let dir = self.dir.path();
        for node in &mut self.nodes {
            let site = dir.join(node.address);
            for file in ["server.crt", "server.key", "gateway.crt", "gateway.key"] {
                update_file(
                    &dir.join("site/tls").join(file),
                    &site.join("tls").join(file),
                );
            }
            if node.gateway.is_none() {
                let mut run = node.host.command(binary());
                run.args(["run", "--config=sluice.yaml"]).current_dir(site);
                let name = format!("gateway-{}", node.address);
                node.gateway = Some(Process::start(&name, dir, &mut run));
            }
        }
    }

    /// Gives every gateway a serving certificate and a credential that both expire at `expiry`, as
    /// those of one `init` do.
    pub(super) fn issue_certificates_until(&self, expiry: SystemTime) {
        let shorten = |params: &mut CertificateParams| params.not_after = expiry.into();
        let names = ["kubernetes", "kubernetes.default.svc"];
        let serving = self
            .pki
            .authority
            .issue_with("sluice", &[], &names, |params| {
                add_api_addresses(params);
                shorten(params);
            });
        let credential = self
            .front_proxy
            .issue_with("front-proxy-client", &[], &[], shorten);
        self.install_certificate(&serving, "server");
        self.install_certificate(&credential, "gateway");
    }

    fn install_certificate(&self, leaf: &Leaf, stem: &str) {
        for address in NODES {
            update_file(&leaf.cert, &self.path(&format!("{address}/tls/{stem}.crt")));
            update_file(&leaf.key, &self.path(&format!("{address}/tls/{stem}.key")));
        }
    }

    /// The apiservers get another front proxy's CA, as after a rotation that forgot the gateways.
    pub(super) fn replace_front_proxy_ca(&self) {
        let other = Authority::new(self.dir.path(), "other-proxy-ca");
        update_file(&other.ca, &self.path(TRUSTED_PROXIES));
    }

    pub(super) async fn until_gateways_are_in_use(&self) {
        self.balancer.until_up(8443).await;
        self.until_service_lists(8443).await;
    }

    /// Waits until the balancer's backups are up, and so would be used without the gateways.
    pub(super) async fn until_backups_are_up(&self) {
        self.balancer.until_up(6443).await;
    }

    async fn until_service_lists(&self, port: u16) {
        let wanted = NODES.map(|node| format!("{node}:{port}"));
        eventually(&format!("the endpoints {wanted:?}"), LIMIT, || async {
            let (_, found) = stored_slice(0).await?;
            (found == wanted).then_some(()).ok_or(format!("{found:?}"))
        })
        .await;
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// An administrator's client of the first apiserver.
    pub(super) fn direct(&self) -> &Client {
        &self.nodes[0].apiserver.direct
    }

    fn sluice(&self, arguments: &str) -> String {
        let dir = self.dir.path();
        let mut command = Command::new(binary());
        command.args(arguments.split(' ')).current_dir(dir);
        succeed(command.env("HOME", dir).env("KUBECONFIG", "admin.conf"))
    }

    pub(super) fn kubectl(&self, arguments: &str) -> String {
        let dir = self.dir.path();
        let kubectl = Kubectl::with_config(&self.parts, dir, &self.path("admin.conf"));
        let arguments: Vec<&str> = arguments.split(' ').collect();
        succeed(kubectl.command(&arguments).current_dir(dir))
    }
}

/// The revision and the endpoints of the Service's slice, as etcd had it at `revision`, or has it
/// now if that is 0.
pub(super) async fn stored_slice(revision: i64) -> Result<(i64, Vec<String>), String> {
    let request = pb::RangeRequest {
        key: SLICE_KEY.into(),
        revision,
        ..Default::default()
    };
    let response = pb::kv_client::KvClient::new(channel(ETCD))
        .range(request)
        .await;
    let mut response = response.map_err(|status| status.to_string())?.into_inner();
    let stored = response.kvs.pop().ok_or("the slice does not exist")?;
    let slice: Value = serde_json::from_slice(&stored.value).unwrap();
    Ok((stored.mod_revision, ready_endpoints(&slice)))
}
