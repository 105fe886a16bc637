//! What operators use: the connection options, `status`, `tap`, `explain`, the dashboard and the OpenAPI
//! document.
//!
//! The gateway under test stands in front of a `sluice run --dev`, which starts much faster than a
//! kube-apiserver.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

mod commands;
mod connection;
mod dashboard;
mod details;
mod openapi;
mod read_only;
mod replicas;
mod search;
mod status;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use sluice_e2e::client::Client;
use sluice_e2e::dev::Dev;
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::site::Site;
use sluice_e2e::sluice::{Gateway, binary};

const LIMIT: Duration = Duration::from_secs(60);

const RULES: &str = "\
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata: { name: limits }
spec:
  cluster: prod
  rules:
  - { name: lists, mode: observe, match: { verbs: [list] }, rate: { perSecond: 10, key: [user] } }
  - name: secret-lists
    match: { verbs: [list], resources: [secrets] }
    rate: { perSecond: 0.002, burst: 2, key: [user] }
  - { name: default, inFlight: { max: 100, key: [user] } }
---
apiVersion: sluice.io/v1alpha1
kind: Guards
metadata: { name: default }
spec:
  cluster: prod
  guards: [{ name: roots, cascadingDelete: {} }]
---
apiVersion: sluice.io/v1alpha1
kind: CachePolicy
metadata: { name: hot }
spec: { cluster: prod, resources: [configmaps] }
---
apiVersion: sluice.io/v1alpha1
kind: OverloadPolicy
metadata: { name: default }
spec: { cluster: prod }
";

/// A gateway with a metastore, and a cluster `prod` that has rules, guards and a cache.
struct Rig {
    gateway: Gateway,
    _upstream: Dev,
    site: Site,
}

impl Rig {
    async fn start() -> Rig {
        let site = Site::create();
        let mut upstream = Dev::new(site.dir.path());
        upstream.start().await;
        let binding = json!({
            "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
            "metadata": {"name": "team"},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
            "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": "team"}],
        });
        let path = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
        let created = upstream
            .client()
            .once("POST", path, binding.to_string())
            .await;
        assert_eq!(created.unwrap().status, 201);
        let port = upstream.api;
        let etcd = site.ports[2];
        let cluster = format!(
            "apiVersion: sluice.io/v1alpha1\nkind: UpstreamCluster\nmetadata: {{ name: prod }}\n\
             spec:\n  default: true\n\
             \x20 endpoints: [{{ url: \"https://127.0.0.1:{port}\" }}, {{ url: \"https://localhost:{port}\" }}]\n\
             \x20 tls: {{ caFile: ../dev/pki/ca.crt }}\n\
             \x20 credentials: {{ clientCertFile: ../dev/pki/admin.crt, clientKeyFile: ../dev/pki/admin.key }}\n\
             \x20 clients: {{ clientCAFile: ../users.crt, gatewayOnlyCAFile: ../users.crt }}\n"
        );
        site.write("rules/prod.yaml", &format!("{cluster}---\n{RULES}"));
        let store = format!(
            "stateDir: state\nsharedGuardState: false\nmetastore:\n  dataDir: data\n  etcd: {{ address: \"127.0.0.1:{etcd}\", insecureLoopback: true }}\n"
        );
        site.write("sluice.yaml", &(site.proxy_config() + &store));
        site.write("kubeconfig", &kubeconfig(site.ports[1]).to_string());
        let mut gateway = site.gateway();
        gateway.start();
        gateway.ready().await;
        Rig {
            gateway,
            _upstream: upstream,
            site,
        }
    }

    /// A client of the Kubernetes API with all rights.
    fn user(&self, name: &str) -> Client {
        let leaf = self.site.users.issue(name, &["team"], &[]);
        self.site.client(Some(&leaf))
    }

    /// `sluice` with the words of `line`, connected by the kubeconfig.
    fn command(&self, line: &str) -> Command {
        let mut command = sluice(self.site.dir.path(), line);
        command.env("SLUICE_KUBECONFIG", "kubeconfig");
        command
    }

    fn spawn(&self, name: &str, line: &str) -> Process {
        Process::start(name, self.site.dir.path(), &mut self.command(line))
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&run(self.command(line).args(["-o", "json"])).unwrap()).unwrap()
    }
}

/// For the operator of a [`Site`], with paths relative to its directory.
fn kubeconfig(port: u16) -> Value {
    json!({
        "current-context": "admin",
        "contexts": [{"name": "admin", "context": {"cluster": "c", "user": "u"}}],
        "clusters": [{"name": "c", "cluster": {
            "server": format!("https://127.0.0.1:{port}"), "certificate-authority": "own.crt",
        }}],
        "users": [{"name": "u", "user": {
            "client-certificate": "operator.crt", "client-key": "operator.key",
        }}],
    })
}

/// Without the settings of whoever runs the tests.
fn sluice(dir: &Path, line: &str) -> Command {
    let mut command = Command::new(binary());
    command.args(line.split(' ')).current_dir(dir);
    command.env_clear().env("HOME", dir);
    command
}

/// Standard output on success, else standard error.
fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    if output.status.success() {
        Ok(String::from_utf8(output.stdout).unwrap())
    } else {
        Err(String::from_utf8(output.stderr).unwrap())
    }
}

/// Waits for a line that contains `text`, and returns what follows it.
async fn printed(process: &Process, text: &str) -> String {
    eventually(text, LIMIT, || async {
        let log = std::fs::read_to_string(&process.log).unwrap();
        let line = log.split_once(text).and_then(|(_, it)| it.split_once('\n'));
        line.map(|(rest, _)| rest.to_owned()).ok_or(log.clone())
    })
    .await
}
