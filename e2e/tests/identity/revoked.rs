//! What is taken from a caller while it is connected: its certificate, or its role.

use std::time::{Duration, Instant};

use serde_json::json;
use sluice_e2e::lines::Lines;
use sluice_e2e::parts::Parts;
use sluice_e2e::pki::Authority;
use sluice_e2e::process::eventually;
use sluice_e2e::site::Site;
use sluice_e2e::stack::{Stack, StackOptions};
use sluice_e2e::workload::make;

use crate::stage::{PODS, Stage};

#[tokio::test(flavor = "multi_thread")]
async fn threat_16_a_revoked_certificate_is_401_on_its_open_connection() {
    let site = Site::make();
    site.write("users.crl", &site.users.revoke(&[]));
    let team = site.users.intermediate("team", 8);
    let bundle = [&site.users.ca, &team.ca].map(|it| std::fs::read_to_string(it).unwrap());
    site.write("users.crt", &bundle.concat());
    let clients = "clients: { clientCAFile: ../users.crt, crlFile: ../users.crl }";
    let stage = Stage::open(site, clients).await;
    let site = &stage.site;
    let leaf = site
        .users
        .issue_with("jane", &[], &[], |it| it.serial_number = Some(7.into()));
    let jane = site.client(Some(&leaf)).http2().await.unwrap();
    assert_eq!(jane.send("GET", PODS, "").await.unwrap().status, 200);
    let member = site.client(Some(&team.issue("member", &[], &[])));
    assert_eq!(stage.ask(&member, &[]).await.0.status, 200);
    let elsewhere = tempfile::tempdir().unwrap();
    let namesake = Authority::new(elsewhere.path(), "users");
    let (none, hers) = (site.users.revoke(&[]), site.users.revoke(&[7, 8]));
    // A faulty file changes nothing: she stays out.
    for (list, fault) in [
        (hers.clone(), None),
        (String::new(), Some("contains no revocation list")),
        (namesake.revoke(&[]), Some("is not signed by client CA")),
        (site.own.revoke(&[]), Some("not one of the client CAs")),
        (none + &hers, Some("two revocation lists from CN=users")),
    ] {
        site.write("users.crl", &list);
        let reload = stage.gateway.admin.once("POST", "/admin/v1/reload", "");
        let reload = reload.await.unwrap();
        let said = reload.json().to_string();
        assert_eq!(reload.status == 200, fault.is_none(), "{said}");
        assert!(fault.is_none_or(|it| said.contains(it)), "{said}");
        assert_eq!(jane.send("GET", PODS, "").await.unwrap().status, 401);
        assert_eq!(stage.ask(&member, &[]).await.0.status, 401);
        assert_eq!(stage.ask(&site.user(), &[]).await.0.status, 200);
    }
}

/// A kubelet's watch is allowed by its selector alone, and has to go on.
#[tokio::test(flavor = "multi_thread")]
async fn threat_15_a_watch_ends_with_its_callers_role() {
    const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    const WATCH: &str = "/api/v1/pods?watch=1&fieldSelector=spec.nodeName%3Dn";
    let parts = Parts::require(&["kube-apiserver"]);
    let dir = tempfile::tempdir().unwrap();
    let options = StackOptions {
        apiservers: 1,
        clients: "    reauthorize: {}\n",
        apiserver_flags: &[
            "--authorization-mode=Node",
            "--disable-admission-plugins=ServiceAccount",
        ],
        ..StackOptions::default()
    };
    let mut stack = Stack::new(&parts, dir.path(), &options);
    stack.start().await;
    let user =
        |name, groups: &[&str]| stack.client(Some(&stack.pki.authority.issue(name, groups, &[])));
    let (jane, kubelet) = (user("jane", &[]), user("system:node:n", &["system:nodes"]));
    let mut kubelets = Lines::open(&kubelet, WATCH).await.unwrap();
    let binding = json!({
        "metadata": {"name": "jane"},
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "User", "name": "jane"}],
    });
    let admin = stack.admin();
    make(&admin, BINDINGS, &binding).await;
    eventually("her role", Duration::from_secs(60), || async {
        let opened = Lines::open(&jane, WATCH).await;
        opened.map(drop).map_err(|e| e.to_string())
    })
    .await;
    let mut janes = Lines::open(&jane, WATCH).await.unwrap();
    let deleted = admin.once("DELETE", &format!("{BINDINGS}/jane"), "").await;
    assert_eq!(deleted.unwrap().status, 200);
    let began = Instant::now();
    assert_eq!(janes.next().await.unwrap(), None, "whole");
    assert!(began.elapsed() <= Duration::from_secs(30));
    let pod = json!({
        "metadata": {"name": "p"},
        "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "none"}]},
    });
    make(&admin, "/api/v1/namespaces/default/pods", &pod).await;
    assert_eq!(kubelets.event().await.1, "p");
}
