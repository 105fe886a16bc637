//! A site that `push --install` runs on two hosts, with a stand-in for systemd.

use std::fs;

use sluice_e2e::load::{Load, LoadRequest};
use sluice_e2e::process::Process;

use super::hosts::{Hosts, address};
use crate::manual::{blocks, until_listed};

/// Runs in the host's home. `useradd` writes to the host's own `/etc` and `/var/log`.
const ADD_SYSTEMD: &str = "umask 022; mkdir -p bin lib log
install ../../systemctl.sh bin/systemctl
echo root:x:0: >etc/group
ENTER sh -ec \"cd $PWD
  mount -n --bind bin /usr/local/bin
  mount -n --bind lib /var/lib
  mount -n --bind log /var/log
  echo SSHD >/run/lifetime\"";

pub(super) struct Installed {
    balancer: Option<Process>,
    pub(super) hosts: Hosts,
}

impl Installed {
    /// Follows "Use the cluster's load balancer" until the site is written. Three hosts have systemd.
    pub(super) async fn prepare() -> Installed {
        let mut hosts = Hosts::start_with_front_proxy().await;
        let reader = &hosts.reader;
        fs::write(
            reader.dir.join("systemctl.sh"),
            include_str!("systemctl.sh"),
        )
        .unwrap();
        for n in 1..=3 {
            let script = ADD_SYSTEMD.replace("ENTER", &hosts.enter(n));
            let script = script.replace("SSHD", &hosts.sshd_id(n).to_string());
            reader.output(&format!("cd hosts/{}; {script}", address(n)));
        }
        let reader = &mut hosts.reader;
        reader.blocks = blocks("existing-load-balancer.md").into();
        let init = reader.next("sluice init --observe");
        reader.output(&init.replace(",10.0.0.3", " --san api.example.com"));
        reader.output("echo 'drainTimeout: 4s' >>site/sluice.yaml");
        Installed {
            balancer: None,
            hosts,
        }
    }

    pub(super) fn grant_rights(&mut self) {
        let reader = &mut self.hosts.reader;
        reader.blocks.retain(|block| block.contains("rbac.yaml"));
        reader.run("kubectl apply", &["created"]);
    }

    pub(super) async fn start() -> Installed {
        let mut site = Installed::prepare().await;
        site.install();
        site
    }

    /// The hosts get the binary by a link if they can, which spares the upload of a large debug build.
    pub(super) fn install(&mut self) {
        self.grant_rights();
        self.hosts.reader.output(
            "for dir in hosts/10.0.0.[12]/bin; do ln -L bin/sluice $dir/ || cp -L bin/sluice $dir/; done
             sluice push --install",
        );
    }

    /// Starts the site's HAProxy, and sends writes through it.
    pub(super) async fn load(&mut self) -> Load {
        self.balancer = Some(self.hosts.spawn_balancer("haproxy -f site/haproxy.cfg"));
        let client = self.hosts.balanced(&self.hosts.pki.admin);
        until_listed(&client, 200, "PodList").await;
        let write = |number| {
            let mut request = LoadRequest::create_configmap(number);
            request.path += "?dryRun=All";
            request
        };
        Load::with_requests(&client, 2, write).paced()
    }

    /// Runs a script as root on a host.
    pub(super) fn on(&self, n: usize, script: &str) -> String {
        let host = address(n);
        self.hosts.reader.output(&format!("ssh {host} '{script}'"))
    }

    /// `0` while no gateway runs.
    pub(super) fn process(&self, n: usize) -> String {
        let printed = self.on(
            n,
            "systemctl show sluice.service --property=MainPID --value",
        );
        printed.trim().to_owned()
    }

    /// Fails unless the host has this file as its binary, and runs it.
    pub(super) fn assert_runs(&self, n: usize, file: &str) {
        let installed = format!("hosts/{}/bin/sluice", address(n));
        let running = format!("/proc/{}/exe", self.process(n));
        let compare = format!("cmp {file} {installed}; cmp {file} {running}");
        self.hosts.reader.output(&compare);
    }
}
