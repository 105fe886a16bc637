//! The unsafe deletion of an object that the apiserver cannot read.

use super::*;

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const UNSAFE: &str = r#"{"ignoreStoreReadErrorWithClusterBreakingPotential": true}"#;
const KEY: &str = "/registry/secrets/default/corrupt";

fn etcdctl(rig: &Rig, arguments: &str) {
    rig.ok(&format!(
        "'{}' --endpoints https://{} --cacert sluice-ca.crt --cert operator.crt --key operator.key {arguments}",
        rig.parts.path("etcdctl").display(),
        rig.address_in_config("etcd:"),
    ));
}

async fn assert_denied(client: &Client, name: &str, options: &'static str, words: &str) {
    let path = format!("{SECRETS}/{name}");
    let response = client.once("DELETE", &path, options).await.unwrap();
    let body = String::from_utf8_lossy(&response.body);
    assert!(response.status == 403 && body.contains(words), "{body}");
}

pub(super) async fn only_an_unreadable_object_can_be_deleted_unsafely(rig: &mut Rig) {
    let corrupt = format!("put {KEY} k8s:enc:aescbc:v1:lost-key:data");
    rig.ok("kubectl create secret generic readable
        kubectl label secret readable sluice.io/critical=true
        kubectl create role cleaner --verb=delete --resource=secrets
        kubectl create rolebinding cleaner --role=cleaner --user=cleaner");
    // Without the feature gate this is an ordinary deletion, and the failed read may be a passing one.
    etcdctl(rig, &corrupt);
    assert_denied(&rig.admin(), "corrupt", UNSAFE, "cannot be checked").await;
    assert_denied(&rig.admin(), "readable", UNSAFE, "is protected").await;
    etcdctl(rig, &format!("del {KEY}"));

    let apiserver = rig.stack.apiservers.first_mut().unwrap();
    apiserver.kill();
    apiserver.add_flag("--feature-gates=AllowUnsafeMalformedObjectDeletion=true");
    apiserver.start();
    apiserver.ready().await;
    let cleaner = rig.client(&rig.stack.pki.authority.issue("cleaner", &[], &[]));
    // Until the gateway finds the apiserver ready, it turns a 403 into a 503.
    eventually("the apiserver's own denial", LIMIT, || async {
        let status = cleaner.once("GET", SECRETS, "").await.unwrap().status;
        (status == 403).then_some(()).ok_or(status.to_string())
    })
    .await;
    etcdctl(rig, &corrupt);
    let admin = rig.admin();
    let path = format!("{SECRETS}/corrupt");
    assert_denied(&admin, "readable", UNSAFE, "is protected").await;
    assert_denied(&admin, "corrupt", "{}", "cannot be checked").await;
    assert_denied(
        &cleaner,
        "corrupt",
        UNSAFE,
        "unsafe-delete-ignore-read-errors",
    )
    .await;
    let response = admin.once("DELETE", &path, UNSAFE).await.unwrap();
    assert_eq!(response.status, 200, "{response:?}");
    assert_eq!(at(&rig.get(&path).await, "/code"), 404);
}
