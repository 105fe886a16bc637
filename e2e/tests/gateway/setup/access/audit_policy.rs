//! `check --live` objects to impersonation where that defeats the apiserver's audit policy.

use std::fs;

use sluice_e2e::process::eventually;

use super::super::nodes::{LIMIT, contains};
use super::super::plane::K3sLikeCluster;
use super::SERVER_CA;

const FINDING: &str = "it has an audit policy";

pub(super) async fn check(plane: &K3sLikeCluster) {
    let init = format!(
        "init --apiserver https://127.0.0.1:{} {SERVER_CA} \
         --client-ca-cert client-ca.crt --client-ca-key client-ca.key",
        plane.apiserver.port
    );
    plane.sluice(&format!("{init} --observe --out observing"), 0);
    let rules = plane.read("observing/rules/cluster.yaml");
    contains(&rules, &["mode: frontProxy"]);

    plane.sluice(&format!("{init} --out trial --identity impersonate"), 0);
    let apply = format!("apply -f {}", plane.path("trial/rbac.yaml").display());
    plane.kubectl(&apply);
    until_reported(plane, |report| report.matches("\nerror: ").count() == 1).await;

    // Before Kubernetes 1.36 there is no `/flagz` either.
    plane.kubectl("delete clusterrole sluice-flags");
    until_reported(plane, |report| report.contains("--print-rbac")).await;
    plane.kubectl(&apply);

    // With only tokens, which it passes on, the gateway impersonates nobody.
    let rules = plane.read("trial/rules/cluster.yaml");
    let rules = rules.replace("    clientCA", "    # clientCA");
    fs::write(plane.path("trial/rules/cluster.yaml"), rules).unwrap();
    let report = plane.check("trial", 0).await;
    assert!(!report.contains("audit policy"), "{report}");
}

/// Waits for a failing check whose report `is_awaited`, and has the finding.
async fn until_reported(plane: &K3sLikeCluster, is_awaited: fn(&str) -> bool) {
    let report = eventually("the check's errors", LIMIT, || async {
        let report = plane.check("trial", 1).await;
        if is_awaited(&report) {
            Ok(report)
        } else {
            Err(report)
        }
    })
    .await;
    let error = format!("error: https://127.0.0.1:{}", plane.apiserver.port);
    contains(&report, &[&format!("{error}: {FINDING}"), "frontProxy"]);
}
