//! The features of one gateway that runs from its site, on a real apiserver.

use std::fs;

use jiff::{SignedDuration, Timestamp};
use serde_json::json;
use sluice_e2e::client::Client;
use sluice_e2e::kubectl::{Credential, Kubectl};
use sluice_e2e::parts::Parts;
use sluice_e2e::process::eventually;

use crate::setup::nodes::{LIMIT, contains};
use crate::setup::plane::K3sLikeCluster;

const ALL: &str = "overload cache guards bin";
const FILES: [&str; 5] = [
    "rules/overload",
    "rules/cache",
    "rules/guards",
    "rules/bin",
    "admission",
];
const BINDINGS: &str =
    "get validatingadmissionpolicybindings -o jsonpath={.items[*].metadata.name}";

#[tokio::test(flavor = "multi_thread")]
async fn one_command_enforces_every_feature_and_another_goes_back() {
    let (plane, other) = tokio::join!(K3sLikeCluster::start(), K3sLikeCluster::start());
    let options = format!(
        "--observe --apiserver https://127.0.0.1:{} --ca-cert cluster-ca.crt --ca-key cluster-ca.key \
         --client-ca-cert client-ca.crt --client-ca-key client-ca.key",
        plane.apiserver.port
    );
    let (site, _) = plane.set_up("site", &options).await;
    // The operator has turned on one setting that needs a right, and taken an optional right away.
    let bin = plane
        .read("site/rules/bin.yaml")
        .replace("# retainV", "retainV");
    fs::write(plane.path("site/rules/bin.yaml"), bin).unwrap();
    plane.kubectl("delete clusterrole sluice-mirror-pods");
    let files = || FILES.map(|name| plane.read(&format!("site/{name}.yaml")));
    let observing = files();

    let elsewhere = format!("enforce {ALL} --target {}", other.kubectl.config.display());
    contains(&plane.sluice(&elsewhere, 1), &["is not the site's cluster"]);
    assert_eq!(other.kubectl(BINDINGS), "");
    drop(other);
    a_difference_stops_the_cache(&plane);
    a_dry_run_prints_the_edits_and_the_objects(&plane);
    a_user_who_may_not_grant_fails(&plane).await;
    assert_eq!(files(), observing);
    assert_eq!(plane.kubectl(BINDINGS), "sluice-critical-observe");

    let confirmed = "overload: enforce, cache: enforce, guards: enforce, bin: enforce";
    let printed = plane.sluice(&format!("enforce {ALL}"), 0);
    contains(
        &printed,
        &[
            "Would have served",
            "default/nodes keeps observing",
            confirmed,
        ],
    );
    let enforcing = files();
    assert_eq!(
        enforcing[1],
        observing[1].replace("mode: observe", "mode: enforce")
    );
    assert_eq!(
        enforcing[2],
        observing[2].replace("mode: observe,", "mode: enforce,")
    );
    assert_eq!(
        enforcing[3],
        observing[3].replace("mode: off", "mode: enforce")
    );
    assert_eq!(plane.kubectl(BINDINGS), "sluice-critical");
    let roles = plane.kubectl("get clusterroles -o name");
    assert!(roles.contains("sluice-retain-volumes") && !roles.contains("sluice-mirror-pods"));
    let report = plane.check("site", 0).await;
    assert!(!report.contains("admission"), "{report}");
    contains(
        &plane.sluice(&format!("enforce {ALL}"), 0),
        &["need no edit", confirmed],
    );

    let gateway = plane.client(site.port, Some(&plane.admin));
    plane.kubectl("create namespace shop");
    plane.kubectl("label namespace shop sluice.io/critical=true");
    until_denied(&gateway, "guard default/roots").await;
    until_denied(&plane.apiserver.direct, "sluice-critical").await;

    // Going back needs no kubeconfig of the cluster.
    let printed = plane.sluice(&format!("observe {ALL} --target missing"), 0);
    let confirmed = "overload: observe, cache: observe, guards: observe, bin: off";
    contains(&printed, &["admission policy is kept", confirmed]);
    assert_eq!(files()[..4], observing[..4]);
    assert_eq!(files()[4], enforcing[4]);
    until_denied(&gateway, "ValidatingAdmissionPolicy 'sluice-critical'").await;
}

/// The difference is older than the default period.
fn a_difference_stops_the_cache(plane: &K3sLikeCluster) {
    let then = Timestamp::now() - SignedDuration::from_hours(26);
    let hour = then.as_second() / 3600 * 3600;
    let counts = json!({"first": hour, "counters": {"comparisons": 11, "differences": 2}});
    let day = json!({"version": 2, "hours": {hour.to_string(): counts}});
    let file = format!("site/state/report/{}.v2.json", then.strftime("%F"));
    fs::create_dir_all(plane.path("site/state/report")).unwrap();
    fs::write(plane.path(&file), day.to_string()).unwrap();
    let printed = plane.sluice(&format!("enforce {ALL} --since 2d"), 1);
    contains(
        &printed,
        &["Differences", "differed from the apiservers in 2 of"],
    );
    let printed = plane.sluice("enforce overload --since 2d --dry-run", 0);
    assert!(printed.contains("Would have shed") && !printed.contains("Differences"));
}

fn a_dry_run_prints_the_edits_and_the_objects(plane: &K3sLikeCluster) {
    let expected = [
        "would edit site/rules/cache.yaml: `mode: enforce` for CachePolicy default",
        "would edit site/admission.yaml",
        "would apply ClusterRole sluice-retain-volumes",
        "- persistentvolumes",
        "would apply ValidatingAdmissionPolicyBinding sluice-critical:",
        "would delete ValidatingAdmissionPolicy sluice-critical-observe",
    ];
    contains(
        &plane.sluice(&format!("enforce {ALL} --dry-run"), 0),
        &expected,
    );
}

async fn a_user_who_may_not_grant_fails(plane: &K3sLikeCluster) {
    let leaf = plane.client_ca.issue("viewer", &[], &[]);
    let kubectl = Kubectl::new(
        &Parts::require(&["kubectl"]),
        plane.dir.path(),
        "viewer",
        plane.apiserver.port,
        &plane.path("cluster-ca.crt"),
        &Credential::Certificate(&leaf),
    );
    let command = format!("enforce {ALL} --target {}", kubectl.config.display());
    contains(
        &plane.sluice(&command, 1),
        &["it is unknown whether", "its user cannot read"],
    );
    plane.kubectl("create clusterrolebinding viewer --clusterrole=sluice-guards --user=viewer");
    eventually("the first write to fail", LIMIT, || async {
        let printed = plane.sluice(&command, 1);
        let has_failed = printed.contains("cannot apply ClusterRole sluice-retain-volumes: 403");
        has_failed.then_some(()).ok_or(printed)
    })
    .await;
}

async fn until_denied(client: &Client, by: &str) {
    eventually(by, LIMIT, || async {
        let response = client.once("DELETE", "/api/v1/namespaces/shop?dryRun=All", "");
        let response = response.await.unwrap();
        let body = String::from_utf8_lossy(&response.body).into_owned();
        let is_denied = response.status == 403 && body.contains(by);
        is_denied.then_some(()).ok_or(body)
    })
    .await;
}
