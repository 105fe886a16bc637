//! The page's network. The test's namespace has the operator, the clients and the apiserver, and a
//! bridge to four hosts and HAProxy's. Each of those has an sshd, a home and an `/etc` of its own.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use sluice_e2e::apiserver::{Apiserver, ClusterPki, Storage};
use sluice_e2e::client::{Client, Http2};
use sluice_e2e::parts::Parts;
use sluice_e2e::pki::{Authority, Leaf};
use sluice_e2e::process::Process;
use sluice_e2e::store::Store;

use super::super::{LIMIT, Reader, set_up_node};
use super::NAMESPACE;

pub(super) const BALANCER: &str = "10.0.0.10";
pub(in crate::manual) const APISERVER: &str = "10.0.0.20";

pub(super) const BALANCER_HOST: usize = 10;

const AUDIT_POLICY: &str =
    "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: Metadata}]\n";

/// ssh ignores `HOME`, so a wrapper keeps it from the files of whoever runs the test.
const SET_UP_SSH: &str = r#"
for key in id host-key; do ssh-keygen -q -t ed25519 -N '' -f $key; done
echo "* $(cat host-key.pub)" >known-hosts
printf '%s\n' "IdentityFile $PWD/id" "UserKnownHostsFile $PWD/known-hosts" 'BatchMode yes' \
  'UpdateHostKeys no' 'KexAlgorithms curve25519-sha256' >ssh.conf
printf '%s\n' "HostKey $PWD/host-key" 'AuthorizedKeysFile /etc/id.pub' 'StrictModes no' >sshd.conf
printf '#!/bin/sh\nexec %s -F %s "$@"\n' "$(command -v ssh)" "$PWD/ssh.conf" >bin/ssh
chmod +x bin/ssh"#;

/// Runs in the host's home. `/run/sluice` is the binary, at a path that every user can reach.
const START_SSHD: &str = r#"
mkdir -p etc/ops
chown 1000 etc/ops
cp ../../id.pub etc/
printf '%s\n' "root:*:0:0::$PWD:/bin/sh" 'ops:*:1000:1000::/etc/ops:/bin/sh' 'sshd:*:99:99::/:' >etc/passwd
exec unshare --net --mount sh -ec '
  mount -n -t tmpfs -o mode=755 run /run
  mkdir /run/sshd
  touch /run/sluice
  mount -n --bind "$HOME/bin/sluice" /run/sluice
  mount -n --bind etc /etc
  exec "$(PATH=$PATH:/usr/sbin; command -v sshd)" -D -e -f "$HOME/sshd.conf"'"#;

pub(in crate::manual) struct Hosts {
    // Fields drop in order: the processes go before their directory.
    sshds: BTreeMap<usize, Process>,
    pub(super) apiserver: Apiserver,
    _store: Store,
    pub(in crate::manual) pki: ClusterPki,
    pub(in crate::manual) reader: Reader,
    _dir: tempfile::TempDir,
}

pub(super) fn address(n: usize) -> String {
    format!("10.0.0.{n}")
}

async fn add_host(reader: &Reader, n: usize) -> Process {
    let address = address(n);
    let script = format!("umask 022; mkdir -p hosts/{address}; cd hosts/{address}{START_SSHD}");
    let sshd = Process::start(
        &format!("sshd-{n}"),
        &reader.dir,
        &mut reader.shell(&script),
    );
    let pid = sshd.id();
    let log = format!("cat sshd-{n}.log");
    reader.until(&log, |log| log.contains("listening")).await;
    reader.output(&format!(
        "ip link add name host{n} type veth peer name eth0 netns {pid}
         ip link set host{n} master br0 up
         nsenter --net --target={pid} sh -ec \
           'ip link set lo up; ip address add {address}/24 dev eth0; ip link set eth0 up'"
    ));
    sshd
}

impl Hosts {
    /// Call it only inside the test's own namespace.
    pub(super) async fn start() -> Hosts {
        Hosts::start_with(|_, _| ()).await
    }

    /// With kubeadm's front-proxy CA, so that `init` chooses `frontProxy`.
    pub(super) async fn start_with_front_proxy() -> Hosts {
        let hosts = Hosts::start_with(|apiserver, dir| {
            let proxies = Authority::new(dir, "front-proxy-ca");
            fs::write(dir.join("front-proxy-ca.key"), proxies.key_pem()).unwrap();
            for flag in [
                &format!("client-ca-file={}", proxies.ca.display()),
                "allowed-names=front-proxy-client",
                "username-headers=X-Remote-User",
                "group-headers=X-Remote-Group",
                "extra-headers-prefix=X-Remote-Extra-",
            ] {
                apiserver.add_flag(&format!("--requestheader-{flag}"));
            }
        })
        .await;
        hosts.reader.output("cp front-proxy-ca.{crt,key} pki/");
        hosts
    }

    /// `adjust` gets the apiserver before its first start, and the directory.
    async fn start_with(adjust: impl FnOnce(&mut Apiserver, &Path)) -> Hosts {
        let parts = Parts::require(&["kube-apiserver", "kubectl"]);
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        let mut reader = Reader::new(dir, &parts, &["replicas.md"]);
        reader.settings = format!("export KUBECONFIG={}/admin.conf\n", dir.display());
        // These hosts have no systemd.
        reader
            .replacements
            .push(("push --install", "push --allow-stopped".to_owned()));
        reader.output(SET_UP_SSH);
        reader.output(&format!(
            "ip link add name br0 address 02:00:00:00:00:01 type bridge
             ip address add {APISERVER}/24 dev br0
             ip link set br0 up"
        ));
        let mut sshds = BTreeMap::new();
        for n in [1, 2, 3, 4, BALANCER_HOST] {
            sshds.insert(n, add_host(&reader, n).await);
        }
        let pki = ClusterPki::new(dir, &[]);
        let mut store = Store::new(dir, None);
        let _ = pki
            .authority
            .issue("kube-apiserver", &[], &["kubernetes.default.svc"]);
        store.start(&[]).await;
        let storage = Storage {
            url: store.url(),
            tls: None,
        };
        fs::write(dir.join("audit.yaml"), AUDIT_POLICY).unwrap();
        let flags = [
            format!("--audit-policy-file={}/audit.yaml", dir.display()),
            format!(
                "--audit-log-path={}/kube-apiserver-audit.log",
                dir.display()
            ),
        ];
        let mut apiserver = Apiserver::new("apiserver", &parts, dir, &pki, &storage, &flags);
        apiserver.replace_flag("--authorization-mode=Node,RBAC");
        apiserver.replace_flag("--bind-address=0.0.0.0");
        apiserver.replace_flag(&format!("--advertise-address={APISERVER}"));
        apiserver.replace_flag("--endpoint-reconciler-type=lease");
        apiserver.replace_flag("--service-cluster-ip-range=10.96.0.0/24");
        adjust(&mut apiserver, dir);
        apiserver.start();
        apiserver.ready().await;
        set_up_node(dir, &parts, &pki, apiserver.port);
        let published = "kubectl get endpointslices; kubectl -n kube-system get configmaps";
        let is_set_up = |text: &str| text.contains(APISERVER) && text.contains("authentication");
        reader.until(published, is_set_up).await;
        Hosts {
            sshds,
            apiserver,
            _store: store,
            pki,
            reader,
            _dir: home,
        }
    }

    /// Runs the page's first block as it says for a reader who has no site yet.
    pub(super) fn write_new_site(&mut self) -> String {
        let block = self.reader.next("init --renew").replace(" --renew", "");
        let printed = self.reader.output(&block);
        let grant = printed
            .lines()
            .find(|line| line.starts_with("  kubectl apply"));
        self.reader.output(grant.unwrap());
        printed
    }

    pub(super) fn sshd_id(&self, n: usize) -> impl Display {
        self.sshds.get(&n).unwrap().id()
    }

    pub(super) fn enter(&self, n: usize) -> String {
        format!("nsenter --net --mount --wd=. --target={}", self.sshd_id(n))
    }

    /// Starts a command on a host, in that host's own directory.
    pub(super) fn spawn(&self, n: usize, command: &str) -> Process {
        let script = format!("cd hosts/{}; exec {} {command}", address(n), self.enter(n));
        let name = format!("replica-{n}");
        Process::start(&name, &self.reader.dir, &mut self.reader.shell(&script))
    }

    pub(super) fn spawn_balancer(&self, command: &str) -> Process {
        let enter = self.enter(BALANCER_HOST);
        let mut shell = self.reader.shell(&format!("exec {enter} {command}"));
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
    pub(in crate::manual) async fn until_prints(&self, command: &str, text: &str) {
        let script = format!("{} || echo FAILED", command.trim());
        let is_done = |printed: &str| printed.contains(text) && !printed.contains("FAILED");
        self.reader.until(&script, is_done).await;
    }

    pub(in crate::manual) fn replica(&self, n: usize, user: &Leaf) -> Client {
        let client = Client::new(0, &self.pki.authority.ca, Some(user));
        let client = client.with_address(&format!("{}:8443", address(n)));
        client.with_server_name(&address(n))
    }

    pub(in crate::manual) fn balanced(&self, user: &Leaf) -> Client {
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
        let began = Instant::now();
        let mut held = Vec::new();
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
