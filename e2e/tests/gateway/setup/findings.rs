//! What `init` and `check --live` report about mistakes, against the cluster of [`super::kubeadm`].

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use rcgen::{ExtendedKeyUsagePurpose, date_time_ymd};
use sluice_e2e::pki::{Authority, Leaf};
use sluice_e2e::process::eventually;

use super::nodes::{CLUSTER_IP, LIMIT, NODES, Nodes, contains};

pub(super) const CHECK: &str = "check --config site/sluice.yaml --live";

pub(super) fn init_loses_nothing(nodes: &Nodes, init: &str) {
    let key = nodes.read("site/tls/gateway.key");
    let metadata = fs::metadata(nodes.path("site/tls/gateway.key")).unwrap();
    assert_eq!(metadata.permissions().mode() & 0o077, 0);
    contains(&nodes.sluice(init, 1), &["nothing was written", "--force"]);
    let other = Authority::new(nodes.dir.path(), "other");
    fs::write(nodes.path("other.key"), other.key_pem()).unwrap();
    let forced = format!("{init} --force");
    for (old, new, error) in [
        ("ca.key", "other.key", "is not the key of ca.crt"),
        (" ca.", " other.", "must be in their --client-ca-file"),
        (":8443", "127.0.0.1:8443", "does not work on every replica"),
    ] {
        contains(&nodes.sluice(&forced.replace(old, new), 1), &[error]);
    }
    assert_eq!(nodes.read("site/tls/gateway.key"), key);
    assert_eq!(fs::read_dir(nodes.path("site")).unwrap().count(), 11);
}

/// Copies a site, changes it, and returns the report of the failing check.
fn check_changed(nodes: &Nodes, site: &str, change: impl FnOnce()) -> String {
    nodes.copy(site, "changed");
    change();
    let report = nodes.sluice(&CHECK.replace("site", "changed"), 1);
    fs::remove_dir_all(nodes.path("changed")).unwrap();
    report
}

fn install(nodes: &Nodes, stem: &str, leaf: &Leaf) {
    fs::copy(&leaf.cert, nodes.path(&format!("changed/tls/{stem}.crt"))).unwrap();
    fs::copy(&leaf.key, nodes.path(&format!("changed/tls/{stem}.key"))).unwrap();
}

fn edit_cluster(nodes: &Nodes, old: &str, new: &str) {
    let file = "changed/rules/cluster.yaml";
    fs::write(nodes.path(file), nodes.read(file).replace(old, new)).unwrap();
}

/// A gateway must be running on the first node.
pub(super) async fn check_names_each_mistake(nodes: &Nodes) {
    let expired = nodes.ca.issue_with("sluice-gateway", &[], &[], |params| {
        params.not_after = date_time_ymd(2020, 1, 1);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let report = check_changed(nodes, "site", || install(nodes, "gateway", &expired));
    let rejected = "does not accept the gateway's credential";
    contains(&report, &["expired at", "usage clientAuth", rejected]);

    let foreign = Authority::new(nodes.dir.path(), "foreign").issue("server", &[], &[]);
    let report = check_changed(nodes, "site", || {
        install(nodes, "server", &foreign);
        let node = format!("{}:6443", NODES[1]);
        let gateway = format!("{}:8443", NODES[0]);
        edit_cluster(nodes, &node, &gateway);
        let closed = format!("  endpoints:\n  - url: https://{}:1\n", NODES[0]);
        edit_cluster(nodes, "  endpoints:\n", &closed);
    });
    let unnamed = format!("is not valid for {CLUSTER_IP}");
    contains(
        &report,
        &[&unnamed, "pods would not trust", "cannot connect"],
    );
    contains(&report, &["the endpoint is a gateway"]);

    let init = format!(
        "init --kubeconfig admin.conf --ca-cert ca.crt --ca-key ca.key --out proxy \
         --identity frontProxy --client-cert front-proxy-client.crt --client-key front-proxy-client.key \
         --apiserver https://{}:6443",
        NODES[0]
    );
    nodes.sluice(&init, 0);
    let rbac = nodes.read("proxy/rbac.yaml");
    nodes.kubectl.ok_with(&["apply", "-f", "-"], &rbac);
    eventually("a clean check", LIMIT, || async {
        let output = nodes.command(0, &CHECK.replace("site", "proxy")).output();
        let output = output.unwrap();
        let is_clean = output.status.success();
        is_clean.then_some(()).ok_or(format!("{output:?}"))
    })
    .await;
    let report = check_changed(nodes, "proxy", || {
        edit_cluster(nodes, "X-Remote-Group", "X-Team");
    });
    contains(&report, &["--requestheader-group-headers=x-team"]);
    let ordinary = nodes.ca.issue("ordinary", &[], &[]);
    let report = check_changed(nodes, "proxy", || install(nodes, "gateway", &ordinary));
    let flag = "--requestheader-client-ca-file";
    contains(&report, &["every client would be ordinary", flag]);
}
