//! The page's network. The test's namespace has the operator, HAProxy and the apiserver, and a
//! bridge to four hosts.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant, SystemTime};

use sluice_e2e::apiserver::{Apiserver, ClusterPki, Storage};
use sluice_e2e::client::{Client, Http2};
use sluice_e2e::parts::Parts;
use sluice_e2e::pki::Leaf;
use sluice_e2e::process::Process;
use sluice_e2e::store::Store;

use super::super::{LIMIT, Reader, set_up_node};
use super::NAMESPACE;

pub(super) const BALANCER: &str = "10.0.0.10";
pub(super) const APISERVER: &str = "10.0.0.20";

const SSH: &str = "#!/bin/sh\ncd \"hosts/$1\" && shift && exec sh -c \"$*\"\n";

pub(super) struct Hosts {
    // Fields drop in order: the processes go before their directory.
    /// Each keeps a namespace alive.
    holders: Vec<Process>,
    _apiserver: Apiserver,
    _store: Store,
    pub(super) pki: ClusterPki,
    pub(super) reader: Reader,
    _dir: tempfile::TempDir,
}

pub(super) fn address(n: usize) -> String {
    format!("10.0.0.{n}")
}

async fn add_host(reader: &Reader, n: usize) -> Process {
    let mut command = reader.shell("exec unshare --net sleep 900");
    let holder = Process::start("holder", &reader.dir, &mut command);
    let (pid, address) = (holder.id(), address(n));
    let name = format!("cat /proc/{pid}/comm");
    reader.until(&name, |name| name == "sleep\n").await;
    reader.output(&format!(
        "mkdir -p hosts/{address}
         ip link add name host{n} type veth peer name eth0 netns {pid}
         ip link set host{n} master br0 up
         nsenter --net --target={pid} sh -ec \
           'ip link set lo up; ip address add {address}/24 dev eth0; ip link set eth0 up'"
    ));
    holder
}

impl Hosts {
    /// Call it only inside the test's own namespace.
    pub(super) async fn start() -> Hosts {
        let parts = Parts::require(&["kube-apiserver", "kubectl"]);
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        let mut reader = Reader::new(dir, &parts, 0, &["replicas.md"]);
        reader.replacements = vec![("/etc/kubernetes", dir.display().to_string())];
        reader.settings = format!("export KUBECONFIG={}/admin.conf\n", dir.display());
        fs::write(dir.join("bin/ssh"), SSH).unwrap();
        fs::set_permissions(dir.join("bin/ssh"), fs::Permissions::from_mode(0o755)).unwrap();
        reader.output(&format!(
            "ip link add name br0 address 02:00:00:00:00:01 type bridge
             ip address add {BALANCER}/24 dev br0
             ip address add {APISERVER}/24 dev br0
             ip link set br0 up"
        ));
        let mut holders = Vec::new();
        for n in 1..=4 {
            holders.push(add_host(&reader, n).await);
        }
        let (pki, mut store) = (ClusterPki::new(dir, &[]), Store::new(dir, None));
        let _ = (pki.authority).issue("kube-apiserver", &[], &["kubernetes.default.svc"]);
        store.start(&[]).await;
        let storage = Storage {
            url: store.url(),
            tls: None,
        };
        let mut apiserver = Apiserver::new("apiserver", &parts, dir, &pki, &storage, &[]);
        apiserver.replace_flag("--bind-address=0.0.0.0");
        apiserver.replace_flag(&format!("--advertise-address={APISERVER}"));
        apiserver.replace_flag("--endpoint-reconciler-type=lease");
        apiserver.replace_flag("--service-cluster-ip-range=10.96.0.0/24");
        apiserver.start();
        apiserver.ready().await;
        set_up_node(dir, &parts, &pki, apiserver.port);
        let published = "kubectl get endpointslices; kubectl -n kube-system get configmaps";
        let is_set_up = |text: &str| text.contains(APISERVER) && text.contains("authentication");
        reader.until(published, is_set_up).await;
        Hosts {
            holders,
            _apiserver: apiserver,
            _store: store,
            pki,
            reader,
            _dir: home,
        }
    }

    fn enter(&self, n: usize) -> String {
        let holder = self.holders.get(n - 1).unwrap();
        format!("nsenter --net --target={}", holder.id())
    }

    /// Starts a command on a host, in that host's own directory.
    pub(super) fn spawn(&self, n: usize, command: &str) -> Process {
        let script = format!("cd hosts/{}; exec {} {command}", address(n), self.enter(n));
        let name = format!("replica-{n}");
        Process::start(&name, &self.reader.dir, &mut self.reader.shell(&script))
    }

    pub(super) fn spawn_balancer(&self, command: &str) -> Process {
        let mut shell = self.reader.shell(&format!("exec {command}"));
        Process::start("haproxy", &self.reader.dir, &mut shell)
    }

    pub(super) fn balancer_log(&self) -> String {
        fs::read_to_string(self.reader.dir.join("haproxy.log")).unwrap()
    }

    pub(super) fn ip(&self, n: usize, arguments: &str) {
        let script = format!("{} ip {arguments}", self.enter(n));
        self.reader.output(&script);
    }

    /// Waits until a command succeeds and prints `text`.
    pub(super) async fn until_prints(&self, command: &str, text: &str) {
        let script = format!("{} || echo FAILED", command.trim());
        let is_done = |printed: &str| printed.contains(text) && !printed.contains("FAILED");
        self.reader.until(&script, is_done).await;
    }

    pub(super) fn replica(&self, n: usize, user: &Leaf) -> Client {
        let client = Client::new(0, &self.pki.authority.ca, Some(user));
        let client = client.with_address(&format!("{}:8443", address(n)));
        client.with_server_name(&address(n))
    }

    pub(super) fn balanced(&self, user: &Leaf) -> Client {
        let client = Client::new(0, &self.pki.authority.ca, Some(user));
        let client = client.with_address(&format!("{BALANCER}:7443"));
        client.with_server_name("api.example.com")
    }

    /// The open connections to a replica's client port, one on each line.
    pub(super) fn connections(&self, n: usize) -> String {
        let list = "ss -Htn state established sport = :8443";
        self.reader.output(&format!("{} {list}", self.enter(n)))
    }

    /// A connection that HAProxy has sent to this replica, as its audit log shows.
    pub(super) async fn until_connected(&self, n: usize) -> Http2 {
        let client = self.balanced(&self.pki.admin);
        let (began, mut held) = (Instant::now(), Vec::new());
        let log = format!("hosts/{}/site/state/audit.log", address(n));
        loop {
            assert!(began.elapsed() < LIMIT, "no connection to replica {n}");
            let path = format!(
                "{NAMESPACE}?at={:?}.",
                SystemTime::UNIX_EPOCH.elapsed().unwrap()
            );
            let connection = client.http2().await.unwrap();
            assert_eq!(connection.send("GET", &path, "").await.unwrap().status, 200);
            held.push((path, connection));
            tokio::time::sleep(Duration::from_millis(100)).await;
            let log = fs::read_to_string(self.reader.dir.join(&log)).unwrap();
            if let Some(found) = held.iter().position(|(path, _)| log.contains(path)) {
                return held.swap_remove(found).1;
            }
        }
    }
}
