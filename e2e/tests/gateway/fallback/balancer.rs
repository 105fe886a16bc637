//! The HAProxy at the cluster's `controlPlaneEndpoint`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use sluice_e2e::process::{Process, eventually};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::cluster::LIMIT;

/// The settings of kubeadm's "High Availability Considerations", with HAProxy's default intervals.
const SETTINGS: &str = "\
global
    stats socket unix@haproxy.sock
defaults
    mode tcp
    option redispatch
    retries 1
    timeout connect 5s
    timeout client 35s
    timeout server 35s
    timeout check 10s
frontend apiserver
    bind :6443
    default_backend apiservers
backend apiservers
    option httpchk
    http-check connect ssl
    http-check send meth GET uri /healthz
    http-check expect status 200
    balance roundrobin
";

pub(super) struct Balancer {
    process: Process,
    dir: PathBuf,
}

fn run(dir: &Path, backends: &[String]) -> Process {
    let config = format!("{SETTINGS}{}\n", backends.join("\n"));
    fs::write(dir.join("haproxy.cfg"), config).unwrap();
    let mut command = Command::new("haproxy");
    command.args(["-db", "-f", "haproxy.cfg"]).current_dir(dir);
    Process::start("haproxy", dir, &mut command)
}

impl Balancer {
    /// As it is before Sluice, with only the apiservers.
    pub(super) fn start(dir: &Path, nodes: &[&str]) -> Balancer {
        let line = |node| format!("    server {node} {node}:6443 check verify none");
        let backends: Vec<String> = nodes.iter().map(line).collect();
        Balancer {
            process: run(dir, &backends),
            dir: dir.to_owned(),
        }
    }

    /// Restarts it with the lines that `init` has printed with a `+`.
    pub(super) fn swap(&mut self, printed: &str) {
        let added = printed.lines().filter_map(|line| line.strip_prefix("  +"));
        let fill_in = |(n, line): (usize, &str)| {
            let line = line.replace("NAME", &format!("server-{n}"));
            line.replace("...", "check verify none")
        };
        let backends: Vec<String> = added.enumerate().map(fill_in).collect();
        self.process.kill();
        self.process = run(&self.dir, &backends);
    }

    /// A line of comma-separated values for each server, after a line with their names.
    async fn statistics(&self) -> std::io::Result<String> {
        let mut socket = UnixStream::connect(self.dir.join("haproxy.sock")).await?;
        socket.write_all(b"show stat -1 4 -1\n").await?;
        let mut table = String::new();
        socket.read_to_string(&mut table).await?;
        Ok(table)
    }

    /// Waits until all three servers with this port are up, and have passed their latest check.
    pub(super) async fn until_up(&self, port: u16) {
        let what = format!("HAProxy's servers with port {port} to be up");
        eventually(&what, LIMIT, || async {
            let table = self.statistics().await.map_err(|error| error.to_string())?;
            let rows = table.lines().map(|row| row.split(',').collect::<Vec<_>>());
            let suffix = format!(":{port}");
            let of_port = rows.filter(|row| row.iter().any(|field| field.ends_with(&suffix)));
            let up = of_port.filter(|row| row.contains(&"UP"));
            // A check that is running has a `*` before the result of the one before.
            let passed = up.filter(|row| row.iter().any(|field| field.ends_with("L7OK")));
            let count = passed.count();
            (count == 3).then_some(()).ok_or(format!("{count} of 3"))
        })
        .await;
    }
}
