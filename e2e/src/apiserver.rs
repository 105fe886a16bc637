//! A real kube-apiserver.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::client::Client;
use crate::host::Host;
use crate::metrics::Metrics;
use crate::parts::Parts;
use crate::pki::{Authority, Leaf};
use crate::ports;
use crate::process::{Process, eventually};

/// A kube-apiserver's etcd endpoint and credentials.
#[derive(Clone, Debug)]
pub struct Storage {
    /// The etcd URL.
    pub url: String,
    /// CA and client certificate, for https.
    pub tls: Option<(PathBuf, Leaf)>,
}

/// The certificates and tokens that all apiservers of one cluster share.
pub struct ClusterPki {
    /// Signs serving and client certificates.
    pub authority: Authority,
    /// The apiservers' serving certificate.
    pub serving: Leaf,
    /// A client in `system:masters`.
    pub admin: Leaf,
    /// Signs and verifies service-account tokens.
    pub service_accounts: Leaf,
    /// The file for `--token-auth-file`.
    pub tokens: PathBuf,
}

impl ClusterPki {
    /// Writes the files into `dir`, with a static token for each `(token, user, groups)`.
    ///
    /// # Panics
    /// When the files cannot be written.
    #[must_use]
    pub fn new(dir: &Path, tokens: &[(&str, &str, &[&str])]) -> Self {
        let authority = Authority::new(dir, "cluster-ca");
        let serving = authority.issue("kube-apiserver", &[], &["kubernetes"]);
        let admin = authority.issue("admin", &["system:masters"], &[]);
        let service_accounts = authority.issue("service-accounts", &[], &[]);
        let lines: String = tokens
            .iter()
            .map(|(token, user, groups)| {
                format!("{token},{user},uid-{user},\"{}\"\n", groups.join(","))
            })
            .collect();
        let path = dir.join("tokens.csv");
        // kube-apiserver rejects an empty token file.
        let lines = if lines.is_empty() {
            "unused,unused,unused\n".to_owned()
        } else {
            lines
        };
        std::fs::write(&path, lines).expect("the directory is writable");
        ClusterPki {
            authority,
            serving,
            admin,
            service_accounts,
            tokens: path,
        }
    }
}

/// A kube-apiserver that can be killed and started again on its port.
pub struct Apiserver {
    name: String,
    dir: PathBuf,
    binary: PathBuf,
    args: Vec<String>,
    process: Option<Process>,
    /// Its secure port on 127.0.0.1.
    pub port: u16,
    /// A direct client in `system:masters`.
    pub direct: Client,
}

impl Apiserver {
    /// Prepares an apiserver without starting it. `extra` are additional flags.
    ///
    /// # Panics
    /// When the directory is not writable.
    #[must_use]
    pub fn new(
        name: &str,
        parts: &Parts,
        dir: &Path,
        pki: &ClusterPki,
        storage: &Storage,
        extra: &[String],
    ) -> Self {
        let port = ports::free();
        let file = |path: &Path| path.display().to_string();
        let mut args: Vec<String> = [
            ("--etcd-servers", storage.url.clone()),
            ("--secure-port", port.to_string()),
            ("--bind-address", "127.0.0.1".to_owned()),
            ("--advertise-address", "127.0.0.1".to_owned()),
            ("--endpoint-reconciler-type", "none".to_owned()),
            ("--cert-dir", file(&dir.join(name))),
            ("--tls-cert-file", file(&pki.serving.cert)),
            ("--tls-private-key-file", file(&pki.serving.key)),
            ("--client-ca-file", file(&pki.authority.ca)),
            (
                "--service-account-key-file",
                file(&pki.service_accounts.public_key),
            ),
            (
                "--service-account-signing-key-file",
                file(&pki.service_accounts.key),
            ),
            (
                "--service-account-issuer",
                "https://kubernetes.default.svc".to_owned(),
            ),
            ("--service-cluster-ip-range", "10.0.0.0/24".to_owned()),
            ("--authorization-mode", "RBAC".to_owned()),
            ("--token-auth-file", file(&pki.tokens)),
            ("--profiling", "false".to_owned()),
        ]
        .into_iter()
        .map(|(flag, value)| format!("{flag}={value}"))
        .collect();
        if let Some((ca, leaf)) = &storage.tls {
            args.push(format!("--etcd-cafile={}", ca.display()));
            args.push(format!("--etcd-certfile={}", leaf.cert.display()));
            args.push(format!("--etcd-keyfile={}", leaf.key.display()));
        }
        args.extend_from_slice(extra);
        let direct = Client::new(port, &pki.authority.ca, Some(&pki.admin));
        Apiserver {
            name: name.to_owned(),
            dir: dir.to_owned(),
            binary: parts.path("kube-apiserver").to_owned(),
            args,
            process: None,
            port,
            direct,
        }
    }

    /// Adds a flag for the next start.
    pub fn add_flag(&mut self, flag: &str) {
        self.args.push(flag.to_owned());
    }

    /// Like [`Apiserver::add_flag`], but removes earlier values of the same `--name=value` flag.
    pub fn replace_flag(&mut self, flag: &str) {
        let name = flag.split('=').next();
        self.args.retain(|arg| arg.split('=').next() != name);
        self.add_flag(flag);
    }

    /// Starts the process without waiting for it to be ready.
    pub fn start(&mut self) {
        self.start_as(Command::new(&self.binary));
    }

    /// Like [`Apiserver::start`], on another host.
    pub fn start_on(&mut self, host: &Host) {
        self.start_as(host.command(&self.binary));
    }

    fn start_as(&mut self, mut command: Command) {
        command.args(&self.args);
        self.process = Some(Process::start(&self.name, &self.dir, &mut command));
    }

    /// Waits until `/readyz` returns 200.
    ///
    /// # Panics
    /// When that takes more than two minutes.
    pub async fn ready(&mut self) {
        let direct = self.direct.clone();
        let what = format!("{} to be ready", self.name);
        eventually(&what, Duration::from_secs(120), || async {
            match direct.once("GET", "/readyz", "").await {
                Ok(response) if response.status == 200 => Ok(()),
                Ok(response) => Err(format!(
                    "{} {}",
                    response.status,
                    String::from_utf8_lossy(&response.body)
                )),
                Err(e) => Err(e.to_string()),
            }
        })
        .await;
    }

    /// Uses the binary from `parts` at the next start, with the same port and data.
    pub fn change_version(&mut self, parts: &Parts) {
        parts.path("kube-apiserver").clone_into(&mut self.binary);
    }

    /// The path of its log, which every start appends to.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.dir.join(format!("{}.log", self.name))
    }

    /// The process, while it runs.
    pub fn process(&mut self) -> Option<&mut Process> {
        self.process.as_mut()
    }

    /// Stops it with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill();
        }
    }

    /// Sends SIGTERM and waits for it to exit. With open watches that takes a minute, which is the
    /// request timeout.
    ///
    /// # Panics
    /// When it does not exit within two minutes.
    pub fn terminate(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.terminate(Duration::from_secs(120));
        }
    }

    /// Sums the series of a metric whose line contains all of `needles`.
    ///
    /// # Panics
    /// When its metrics cannot be read.
    pub async fn counter(&self, metric: &str, needles: &[&str]) -> f64 {
        Metrics::fetch(&self.direct).await.sum(metric, needles)
    }
}
