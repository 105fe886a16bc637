//! One apiserver that looks like k3s, with separate server, client and request-header CAs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use sluice_e2e::apiserver::{Apiserver, ClusterPki, Storage};
use sluice_e2e::client::Client;
use sluice_e2e::kubectl::{Credential, Kubectl};
use sluice_e2e::parts::Parts;
use sluice_e2e::pki::{Authority, Leaf};
use sluice_e2e::ports;
use sluice_e2e::process::eventually;
use sluice_e2e::sluice::{Gateway, binary};
use sluice_e2e::store::Store;

use super::checklist::without_checklist;
use super::nodes::{LIMIT, until_status};

/// An apiserver with its store, CAs and an administrator.
pub(super) struct K3sLikeCluster {
    // Fields drop in order: the processes go before their directory.
    pub(super) apiserver: Apiserver,
    _store: Store,
    pub(super) kubectl: Kubectl,
    pub(super) admin: Leaf,
    pub(super) client_ca: Authority,
    pub(super) dir: tempfile::TempDir,
}

/// A running gateway that `init` set up.
pub(super) struct RunningGateway {
    pub(super) gateway: Gateway,
    pub(super) port: u16,
}

impl K3sLikeCluster {
    /// The request-header CA and its client are in `proxy/`, where `init` does not look.
    pub(super) async fn start() -> K3sLikeCluster {
        K3sLikeCluster::start_with(|_, _| ()).await
    }

    /// `adjust` gets the apiserver before its first start, and the directory.
    pub(super) async fn start_with(adjust: impl FnOnce(&mut Apiserver, &Path)) -> K3sLikeCluster {
        let parts = Parts::require(&["kube-apiserver", "kubectl"]);
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path();
        let pki = ClusterPki::new(at, &[]);
        let mut store = Store::new(at, None);
        store.start(&[]).await;
        fs::write(at.join("cluster-ca.key"), pki.authority.key_pem()).unwrap();
        let clients = Authority::new(at, "client-ca");
        fs::write(at.join("client-ca.key"), clients.key_pem()).unwrap();
        fs::create_dir(at.join("proxy")).unwrap();
        let proxies = Authority::new(&at.join("proxy"), "front-proxy-ca");
        fs::write(at.join("proxy/front-proxy-ca.key"), proxies.key_pem()).unwrap();
        let _ = proxies.issue("front-proxy-client", &[], &[]);
        let storage = Storage {
            url: store.url(),
            tls: None,
        };
        let mut apiserver = Apiserver::new("apiserver", &parts, at, &pki, &storage, &[]);
        for flag in [
            &format!("--client-ca-file={}", clients.ca.display()),
            &format!("--requestheader-client-ca-file={}", proxies.ca.display()),
            "--requestheader-allowed-names=front-proxy-client",
            "--requestheader-username-headers=X-Remote-User",
            "--requestheader-group-headers=X-Remote-Group",
            "--requestheader-extra-headers-prefix=X-Remote-Extra-",
            "--authorization-mode=Node,RBAC",
            "--anonymous-auth=false",
            &k3s_version_flag(&parts),
        ] {
            apiserver.replace_flag(flag);
        }
        let admin = clients.issue("root", &["system:masters"], &[]);
        let ca = &pki.authority.ca;
        apiserver.direct = Client::new(apiserver.port, ca, Some(&admin));
        adjust(&mut apiserver, at);
        apiserver.start();
        apiserver.ready().await;
        for path in [
            "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication",
            "/api/v1/namespaces/default/services/kubernetes",
        ] {
            until_status(&apiserver.direct, path, 200).await;
        }
        let who = Credential::Certificate(&admin);
        K3sLikeCluster {
            kubectl: Kubectl::new(&parts, at, "admin", apiserver.port, ca, &who),
            apiserver,
            _store: store,
            admin,
            client_ca: clients,
            dir,
        }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    pub(super) fn copy(&self, from: &str, to: &str) {
        fs::copy(self.path(from), self.path(to)).unwrap();
    }

    pub(super) fn kubectl(&self, arguments: &str) -> String {
        let arguments: Vec<_> = arguments.split(' ').collect();
        self.kubectl.ok(&arguments).trim().to_owned()
    }

    /// The exit code and all output. `KUBECONFIG` is the administrator's.
    pub(super) fn try_sluice(&self, arguments: &str) -> (Option<i32>, String) {
        let mut command = Command::new(binary());
        command.args(arguments.split_whitespace());
        command.env("KUBECONFIG", &self.kubectl.config);
        let output = command.current_dir(self.dir.path()).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat());
        (output.status.code(), text.unwrap())
    }

    #[track_caller]
    pub(super) fn sluice(&self, arguments: &str, code: i32) -> String {
        let (actual, text) = self.try_sluice(arguments);
        assert_eq!(actual, Some(code), "{arguments}\n{text}");
        text
    }

    /// The report of `check --live` up to its checklist, once it exits with this code.
    pub(super) async fn check(&self, site: &str, code: i32) -> String {
        let command = format!("check --config {site}/sluice.yaml --live");
        eventually(&command, LIMIT, || async {
            match self.try_sluice(&command) {
                (actual, report) if actual == Some(code) => {
                    Ok(without_checklist(&report).to_owned())
                }
                (_, report) => Err(report),
            }
        })
        .await
    }

    /// Runs the three commands, and also returns what `init` printed.
    pub(super) async fn set_up(&self, out: &str, options: &str) -> (RunningGateway, String) {
        let port = ports::free();
        let admin = ports::free();
        let listen = format!("--listen 127.0.0.1:{port} --admin-listen 127.0.0.1:{admin}");
        let printed = self.sluice(&format!("init --out {out} {listen} {options}"), 0);
        let file = |name: &str| self.path(&format!("{out}/{name}"));
        let [rbac, policy] =
            ["rbac.yaml", "admission.yaml"].map(|name| file(name).display().to_string());
        self.kubectl.ok(&["apply", "-f", &rbac, "-f", &policy]);
        let report = self.check(out, 0).await;
        assert!(!report.contains("warning"), "{report}");
        let operator = Leaf {
            cert: file("tls/operator.crt"),
            key: file("tls/operator.key"),
            public_key: PathBuf::new(),
        };
        let admin = Client::new(admin, &file("tls/admin-ca.crt"), Some(&operator));
        let mut gateway = Gateway::new(&self.path(out), &file("sluice.yaml"), admin);
        gateway.start();
        until_status(&gateway.admin, "/readyz", 200).await;
        (RunningGateway { gateway, port }, printed)
    }

    /// A client that verifies the server as the cluster's kubeconfigs do.
    pub(super) fn client(&self, port: u16, certificate: Option<&Leaf>) -> Client {
        Client::new(port, &self.path("cluster-ca.crt"), certificate)
    }
}

fn k3s_version_flag(parts: &Parts) -> String {
    let mut command = Command::new(parts.path("kube-apiserver"));
    let output = String::from_utf8(command.arg("--version").output().unwrap().stdout).unwrap();
    let version = output.trim().trim_start_matches("Kubernetes ");
    format!("--version={}+k3s1", version.split('+').next().unwrap())
}

/// The `UserInfo` that the apiserver sees.
pub(super) async fn who_am_i(client: &Client) -> Value {
    let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let response = client.once("POST", path, "{}").await.unwrap();
    assert_eq!(response.status, 201, "{response:?}");
    response.json()["status"]["userInfo"].clone()
}

impl RunningGateway {
    pub(super) async fn until_metric(&self, series: &str, is_expected: impl Fn(f64) -> bool) {
        eventually(series, LIMIT, || async {
            let value = self.gateway.metric(series).await;
            is_expected(value).then_some(()).ok_or(value.to_string())
        })
        .await;
    }
}
