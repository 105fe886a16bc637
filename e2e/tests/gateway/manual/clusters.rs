//! "Serve several clusters", with two real clusters, and then the loss of one.

use std::fs;
use std::path::Path;

use sluice_e2e::apiserver::{Apiserver, ClusterPki, Storage};
use sluice_e2e::client::Client;
use sluice_e2e::parts::Parts;
use sluice_e2e::ports;
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::store::Store;

use super::{LIMIT, Reader, blocks, set_up_node};

async fn start_cluster(dir: &Path, parts: &Parts) -> (Apiserver, Store) {
    fs::create_dir_all(dir).unwrap();
    let pki = ClusterPki::new(dir, &[]);
    let mut store = Store::new(dir, None);
    store.start(&[]).await;
    let storage = Storage {
        url: store.url(),
        tls: None,
    };
    let mut apiserver = Apiserver::new("apiserver", parts, dir, &pki, &storage, &[]);
    apiserver.start();
    apiserver.ready().await;
    set_up_node(dir, parts, &pki, apiserver.port);
    (apiserver, store)
}

async fn until_readiness(admin: &Client, query: &str, status: u16) {
    let path = format!("/readyz?strict{query}");
    eventually(&path, LIMIT, || async {
        let response = admin.once("GET", &path, "").await;
        let seen = response.map_err(|error| error.to_string())?.status;
        (seen == status).then_some(()).ok_or(seen.to_string())
    })
    .await;
}

impl Reader {
    fn start_gateway(&self) -> Process {
        let mut run = self.shell("exec sluice run --config site/sluice.yaml");
        Process::start("gateway", &self.dir, &mut run)
    }

    /// Waits until the functions `prod` and `staging` reach different clusters.
    async fn until_both_are_served(&self) {
        let script =
            "staging get namespace only-staging && prod get namespace only-staging || true";
        self.until(script, |text| {
            text.contains("Active") && text.contains("NotFound")
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_sites_share_a_gateway_and_fail_apart() {
    let parts = Parts::require(&["kube-apiserver", "kubectl"]);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let _prod = start_cluster(dir, &parts).await;
    let staging = start_cluster(&dir.join("other"), &parts).await;
    let port = ports::free();
    let admin = ports::free();
    let mut reader = Reader::new(dir, &parts, &[]);
    reader.blocks = blocks("configuration.md").into();
    reader.replacements.push(("8443", port.to_string()));
    let kubectl = format!("kubectl --server https://127.0.0.1:{port} --kubeconfig");
    reader.settings = format!(
        r#"prod() {{ {kubectl} admin.conf "$@"; }}
        staging() {{ {kubectl} staging-admin.conf --tls-server-name staging.example.com "$@"; }}
        "#
    );
    reader.output(&format!(
        "cp other/admin.conf staging-admin.conf; cp -r other/pki staging-pki
         kubectl --kubeconfig staging-admin.conf create namespace only-staging
         sluice init --kubeconfig admin.conf --ca-cert pki/ca.crt --ca-key pki/ca.key \
           --listen 127.0.0.1:{port} --admin-listen 127.0.0.1:{admin}
         kubectl --kubeconfig admin.conf apply -f site/rbac.yaml -f site/admission.yaml
         echo 'upgradeSocket: upgrade.sock' >>site/sluice.yaml"
    ));
    let admin = Client::new(admin, &dir.join("site/tls/admin-ca.crt"), None);
    let gateway = reader.start_gateway();
    until_readiness(&admin, "", 200).await;
    until_readiness(&admin, "&cluster=staging", 500).await;

    let validate = reader.next("sluice check");
    reader.run("--name staging", &[]);
    reader.run("ln -s", &[]);
    reader.output(&format!("cd site\n{validate}"));
    until_readiness(&admin, "&cluster=staging", 200).await;
    reader.until_both_are_served().await;
    reader.run("auth whoami", &["system:masters"]);
    let renewed = reader.run(
        "--renew",
        &[
            "Renewed site/tls/server.crt",
            "Renewed staging/tls/server.crt",
        ],
    );
    let push = renewed.lines().rfind(|line| line.contains("sluice push"));
    reader.expect(push.unwrap(), 0, &["runs rules"]);
    assert_eq!(reader.blocks, [""; 0], "the test does not run these");
    reader.until_both_are_served().await;
    commands_name_the_cluster(&reader).await;

    until_readiness(&admin, "&allClusters", 200).await;
    reader.output("mv staging/tls/bin.key .");
    let upgrade = "timeout 90 sluice run --config site/sluice.yaml --upgrade";
    reader.expect(upgrade, 1, &["staging cannot be served", "bin.key"]);
    reader.until_both_are_served().await;

    drop(gateway);
    reader.output("mv staging/tls/gateway.key .");
    let _gateway = reader.start_gateway();
    until_readiness(&admin, "", 200).await;
    until_readiness(&admin, "&cluster=staging", 500).await;
    until_readiness(&admin, "&allClusters", 500).await;
    reader.output("prod get namespace default");
    reader.expect("staging get --raw /version", 1, &["ServiceUnavailable"]);
    reader.expect("sluice status", 1, &["staging is not served", ".key"]);
    reader.output("mv {gateway,bin}.key staging/tls");
    reader.until_both_are_served().await;

    drop(staging);
    until_readiness(&admin, "&allClusters", 500).await;
    until_readiness(&admin, "&cluster=staging", 500).await;
    until_readiness(&admin, "", 200).await;
}

async fn commands_name_the_cluster(reader: &Reader) {
    let _tap = Process::start("tap", &reader.dir, &mut reader.shell("exec sluice tap"));
    let request = "staging --as agent get --raw /version; cat tap.log";
    reader
        .until(request, |text| text.contains("cluster=staging"))
        .await;
    reader
        .until("sluice profile agent || true", |text| {
            text.contains("\nstaging ")
        })
        .await;
    reader.output(
        "sluice breaker trip client agent --cluster staging --reason flood
         prod --as agent auth whoami
         sluice guard override staging delete namespaces old --ttl 1d --reason retired
         sluice bin list --since 2d",
    );
    reader.expect("staging --as agent get pods", 1, &["flood"]);
}
