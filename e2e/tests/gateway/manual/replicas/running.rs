//! A pushed site with running replicas.

use sluice_e2e::process::Process;

use super::hosts::Hosts;
use crate::manual::until_listed;

pub(super) const RENEW: &str = "sluice init --renew --ca-cert pki/ca.crt --ca-key pki/ca.key";

pub(super) const RUN: &str = "sluice run --config site/sluice.yaml";

/// `expire FILE` signs a certificate again, so that it ended yesterday.
const FUNCTIONS: &str = "expire() {
  case $1 in */admin-*|*/operator.*) ca=site/tls/admin-ca ;; *) ca=pki/ca ;; esac
  key=${1%.crt}.key; [ -e $key ] || key=$ca.key
  openssl x509 -x509toreq -in $1 -key $key -copy_extensions copy |
    openssl x509 -req -copy_extensions copy -CA $ca.crt -CAkey $ca.key -days -1 -out expired.pem; cp expired.pem $1
}
";

pub(super) struct Running {
    count: usize,
    gateways: Vec<Process>,
    pub(super) hosts: Hosts,
}

impl Running {
    /// Commands reach only the first `count` of its three hosts.
    pub(super) async fn start(count: usize) -> Running {
        let mut hosts = Hosts::start().await;
        hosts.reader.settings += FUNCTIONS;
        hosts.write_new_site();
        if count < 3 {
            let urls = Vec::from_iter((1..=count).map(|n| format!("https://10.0.0.{n}:9443")));
            hosts.reader.settings += &format!("export SLUICE_ADMIN={}\n", urls.join(","));
        }
        let mut running = Running {
            count,
            gateways: Vec::new(),
            hosts,
        };
        running.restart().await;
        running
    }

    /// Without the last good rules, which would hide bad files.
    pub(super) async fn restart(&mut self) {
        self.gateways.clear();
        self.hosts
            .reader
            .output("rm -f hosts/*/site/state/last-good.json");
        self.gateways = (1..=self.count).map(|n| self.hosts.spawn(n, RUN)).collect();
        self.until_all_serve().await;
    }

    pub(super) async fn until_all_serve(&self) {
        for n in 1..=self.count {
            let client = self.hosts.replica(n, &self.hosts.pki.admin);
            until_listed(&client, 200, "PodList").await;
        }
    }

    /// The digests of all files that a push may change.
    pub(super) fn digests(&self) -> String {
        self.hosts
            .reader
            .output("sha256sum hosts/*/site/{sluice.yaml,rules/*,tls/*}")
    }

    /// Runs a push that must fail, and leave every host as it was.
    pub(super) fn is_refused(&self, script: &str, expected: &[&str]) -> String {
        let before = self.digests();
        let printed = self.hosts.reader.expect(script, 1, expected);
        assert_eq!(self.digests(), before, "{script}\n{printed}");
        printed
    }
}
