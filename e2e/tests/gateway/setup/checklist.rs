//! What `check --live` finds before production, on a busy apiserver and with a new name, and
//! `check --rights`.

use std::fs;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use sluice_e2e::process::eventually;
use sluice_e2e::sluice::binary;

use super::findings::CHECK;
use super::nodes::{LIMIT, contains};
use super::plane::K3sLikeCluster;

const HEADING: &str = "Before production:";
const RIGHTS: &str = "check --config site/sluice.yaml --rights";
const CAS: &str = "--ca-cert cluster-ca.crt --ca-key cluster-ca.key \
    --client-ca-cert client-ca.crt --client-ca-key client-ca.key";

/// The part of a report of `check --live` that matters to a trial.
pub(super) fn without_checklist(report: &str) -> &str {
    report.split(HEADING).next().unwrap()
}

fn init_options(plane: &K3sLikeCluster) -> String {
    format!(
        "--apiserver https://127.0.0.1:{} {CAS}",
        plane.apiserver.port
    )
}

async fn create(plane: &K3sLikeCluster, path: &str, object: &Value) {
    let response = plane
        .apiserver
        .direct
        .once("POST", path, object.to_string());
    let response = response.await.unwrap();
    assert_eq!(response.status, 201, "{}", response.json());
}

/// Repeats a command until it exits with `code` and prints `text`, and returns its output.
async fn until_prints(plane: &K3sLikeCluster, command: &str, code: i32, text: &str) -> String {
    eventually(text, LIMIT, || async {
        match plane.try_sluice(command) {
            (actual, report) if actual == Some(code) && report.contains(text) => Ok(report),
            (_, report) => Err(report),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trial_passes_with_a_warning_for_each_step_to_production() {
    let plane = K3sLikeCluster::start_with(|apiserver, _| {
        apiserver.add_flag("--shutdown-delay-duration=2s");
        // Without local authorization, only `check --live` needs `/flagz`.
        apiserver.replace_flag("--authorization-mode=RBAC");
    })
    .await;
    let options = format!("--observe {}", init_options(&plane));
    let _site = plane.set_up("site", &options).await;
    let report = plane.sluice(CHECK, 0);
    let (_, checklist) = report.split_once(HEADING).unwrap();
    let expected = [
        "ok: site/tls/server.crt is valid until",
        "start it with --shutdown-delay-duration=3s --shutdown-watch-termination-grace-period=5s;",
        "no namespace or claim has the label",
        "only one gateway",
        "--prometheus NAMESPACE:ACCOUNT",
        "fix: sluice enforce overload cache guards bin\n",
    ];
    contains(checklist, &expected);
    assert_eq!(checklist.matches("warning:").count(), 5, "{checklist}");

    plane.kubectl("label namespace default sluice.io/critical=true");
    plane.sluice(
        &format!("init --renew {CAS} --prometheus monitoring:prometheus"),
        0,
    );
    let direct = plane.read("site/direct.kubeconfig");
    let moved = direct.replace(&format!(":{}", plane.apiserver.port), ":1");
    fs::write(plane.path("site/direct.kubeconfig"), moved).unwrap();
    add_webhooks(&plane).await;
    let report = plane.sluice(CHECK, 0);
    contains(
        &report,
        &[
            "has no apiserver at https://127.0.0.1:1",
            "name: not-reviews",
        ],
    );
    assert!(
        !report.contains("has the label") && !report.contains("--prometheus"),
        "{report}"
    );
    assert_eq!(report.matches(".matched.test of").count(), 2, "{report}");
    assert!(!report.contains(".spared.test"), "{report}");

    mirror_pods_stand_in_for_flagz(&plane).await;
}

/// The API needs a server for each. Nothing listens there, and the failures are ignored.
async fn add_webhooks(plane: &K3sLikeCluster) {
    let exemption =
        "!(request.resource.group in ['authentication.k8s.io', 'authorization.k8s.io'])";
    let webhook = |name: &str, group: &str, scope: &str, extra: (&str, Value)| {
        let rule = json!({"operations": ["*"], "apiGroups": [group], "apiVersions": ["*"],
            "resources": ["*/*"], "scope": scope});
        json!({
            "name": name, "rules": [rule], "clientConfig": {"url": "https://127.0.0.1:1"},
            "admissionReviewVersions": ["v1"], "sideEffects": "None", "failurePolicy": "Ignore",
            extra.0: extra.1,
        })
    };
    let nothing = || ("matchConditions", json!([]));
    let condition = |cel: &str| ("matchConditions", json!([{"name": "a", "expression": cel}]));
    let labelled = ("objectSelector", json!({"matchLabels": {"a": "b"}}));
    let webhooks = [
        webhook("all.matched.test", "*", "*", nothing()),
        webhook(
            "other.matched.test",
            "*",
            "*",
            condition("request.name != 'a'"),
        ),
        webhook("exempt.spared.test", "*", "*", condition(exemption)),
        webhook("apps.spared.test", "apps", "*", nothing()),
        webhook("namespaced.spared.test", "*", "Namespaced", nothing()),
        webhook("labelled.spared.test", "*", "*", labelled),
    ];
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    let configuration = json!({"metadata": {"name": "policy"}, "webhooks": webhooks});
    create(plane, path, &configuration).await;
}

async fn mirror_pods_stand_in_for_flagz(plane: &K3sLikeCluster) {
    plane.kubectl("delete clusterrole sluice-flags");
    until_prints(
        plane,
        CHECK,
        0,
        "cannot tell whether the apiservers shut down",
    )
    .await;
    let command = ["kube-apiserver", "--shutdown-delay-duration=1m"];
    let container = json!({"name": "kube-apiserver", "image": "image", "command": command});
    let pod = json!({
        "metadata": {
            "name": "kube-apiserver-first",
            "labels": {"component": "kube-apiserver"},
            "annotations": {"kubernetes.io/config.mirror": "0"},
        },
        "spec": {"nodeName": "first", "containers": [container]},
    });
    create(plane, "/api/v1/namespaces/kube-system/pods", &pod).await;
    let expected = [
        "kube-apiserver-first: it does not shut down cleanly",
        "start it with --shutdown-watch-termination-grace-period=5s;",
    ];
    contains(&plane.sluice(CHECK, 0), &expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn checks_wait_for_a_busy_apiserver_and_fail_for_a_missing_name_or_right() {
    let mut plane = K3sLikeCluster::start().await;
    drop(plane.set_up("site", &init_options(&plane)).await);
    a_pause_of_the_apiserver_fails_no_check(&mut plane).await;
    a_new_name_of_the_apiserver_is_missed(&plane).await;

    plane.kubectl("delete clusterrole sluice-mirror-pods sluice-etcd-size");
    let report = until_prints(&plane, RIGHTS, 0, "warning: cluster it").await;
    contains(&report, &["has every permission that the gateway needs"]);
    assert!(
        !report.contains(HEADING) && !report.contains("authenticates"),
        "{report}"
    );
    plane.kubectl("delete clusterrole sluice-kept-claims");
    until_prints(&plane, RIGHTS, 1, "patch persistentvolumeclaims").await;
    plane.kubectl("delete clusterrolebinding system:basic-user");
    until_prints(&plane, RIGHTS, 1, "error: cluster it: cannot verify").await;
    plane.apiserver.kill();
    contains(
        &plane.sluice(RIGHTS, 1),
        &["cannot connect", "at any apiserver"],
    );
}

/// The pause outlasts the gateway's timeouts for a health check and for a small request.
async fn a_pause_of_the_apiserver_fails_no_check(plane: &mut K3sLikeCluster) {
    let mut command = Command::new(binary());
    command.args(CHECK.split(' ')).current_dir(plane.dir.path());
    let apiserver = plane.apiserver.process().unwrap();
    apiserver.signal(Signal::STOP);
    let check = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    tokio::time::sleep(Duration::from_secs(6)).await;
    apiserver.signal(Signal::CONT);
    let output = check.unwrap().wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

async fn a_new_name_of_the_apiserver_is_missed(plane: &K3sLikeCluster) {
    // Another site is the simplest source of a certificate from the cluster's CA.
    let options = init_options(plane);
    plane.sluice(
        &format!("init --out other --san api.example.com {options}"),
        0,
    );
    plane.copy("other/tls/server.key", "kube-apiserver.key");
    plane.copy("other/tls/server.crt", "kube-apiserver.crt");
    let missed = "are valid for api.example.com, but site/tls/server.crt is not";
    let report = until_prints(plane, CHECK, 1, missed).await;
    contains(&report, &["`sluice init --renew`"]);

    // Unless `init` has copied the apiservers' names, only kubeadm says which of them matter.
    fs::rename(plane.path("site/direct.kubeconfig"), plane.path("direct")).unwrap();
    plane.sluice(CHECK, 0);
    let settings = "apiServer:\n  certSANs: [API.example.com, not-served.example.com]\n";
    let map =
        json!({"metadata": {"name": "kubeadm-config"}, "data": {"ClusterConfiguration": settings}});
    create(plane, "/api/v1/namespaces/kube-system/configmaps", &map).await;
    contains(&plane.sluice(CHECK, 1), &[missed]);
    fs::rename(plane.path("direct"), plane.path("site/direct.kubeconfig")).unwrap();

    plane.sluice(&format!("init --renew {CAS}"), 0);
    plane.sluice(CHECK, 0);
}
