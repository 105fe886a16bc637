//! The admission policy of `sluice init`, while the gateway is stopped.

use serde_json::{Value, json};
use sluice_e2e::process::eventually;

use super::cluster::{Cluster, LIMIT};

const PLAIN: &str = "/api/v1/namespaces/plain";

const DENIAL: &str = "is forbidden: ValidatingAdmissionPolicy 'sluice-critical'";

/// One labelled object of each kind, whose owner is gone.
fn orphans() -> [Value; 4] {
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "gone", "uid": "gone"});
    let object = |version: &str, kind: &str, name: &str, spec: Value| {
        let metadata = json!({"name": name, "labels": {"sluice.io/critical": "true"}, "ownerReferences": [owner]});
        json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})
    };
    let size = json!({"storage": "1Gi"});
    let modes = ["ReadWriteOnce"];
    let claim = json!({"accessModes": modes, "resources": {"requests": size}});
    let volume = json!({"accessModes": modes, "capacity": size, "hostPath": {"path": "/disk"}});
    let definition = json!({
        "group": "example.com", "scope": "Cluster", "names": {"plural": "vaults", "kind": "Vault"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}],
    });
    [
        object("v1", "Namespace", "bank", json!({})),
        object("v1", "PersistentVolumeClaim", "ledger", claim),
        object("v1", "PersistentVolume", "disk", volume),
        object(
            "apiextensions.k8s.io/v1",
            "CustomResourceDefinition",
            "vaults.example.com",
            definition,
        ),
    ]
}

pub(super) async fn the_label_still_protects(cluster: &mut Cluster) {
    cluster.stop_gateway();
    let cluster = &*cluster;
    let objects = orphans();
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    let kubectl = &cluster.kubectl;
    kubectl.ok_with(
        &["create", "--validate=false", "-f", "-"],
        &list.to_string(),
    );
    kubectl.ok(&["create", "namespace", "plain"]);
    let mut claim = objects[1].clone();
    claim["metadata"] = json!({"name": "held", "labels": claim["metadata"]["labels"]});
    let claims = format!("{PLAIN}/persistentvolumeclaims");
    for (method, path, body, status) in [
        ("POST", claims.as_str(), claim.to_string(), 201),
        ("DELETE", &claims, String::new(), 403),
        ("DELETE", PLAIN, String::new(), 200),
    ] {
        let response = cluster.direct.send(method, path, body).await.unwrap();
        assert_eq!(response.status, status, "{method} {path}");
    }
    for object in &objects {
        let [kind, name] =
            [&object["kind"], &object["metadata"]["name"]].map(|text| text.as_str().unwrap());
        eventually(
            &format!("the collector to fail on {name}"),
            LIMIT,
            || async {
                let log = cluster.manager_log();
                let is_denied = log
                    .lines()
                    .any(|line| line.contains(name) && line.contains(DENIAL));
                is_denied.then_some(()).ok_or(log)
            },
        )
        .await;

        let delete = ["delete", kind, name, "--wait=false", "--ignore-not-found"];
        let message = String::from_utf8(kubectl.run(&delete).stderr).unwrap();
        assert!(message.contains(DENIAL), "{message}");
        assert!(message.contains("deletes it with its data"), "{message}");
        let (_, step) = message.split_once("run: kubectl ").unwrap();
        kubectl.ok(&step.split_whitespace().collect::<Vec<_>>());
        kubectl.ok(&delete);
    }
    a_deleted_namespace_waits_for_its_claim(cluster).await;
}

async fn a_deleted_namespace_waits_for_its_claim(cluster: &Cluster) {
    let step = "label persistentvolumeclaims held -n plain sluice.io/critical-";
    let names_step = |namespace: &Value| namespace["status"].to_string().contains(step);
    cluster.until("the denial", PLAIN, names_step).await;
    cluster.kubectl.ok(&step.split(' ').collect::<Vec<_>>());
    let is_gone = |status: &Value| status["code"] == 404;
    let claim = format!("{PLAIN}/persistentvolumeclaims/held");
    cluster.until("the claim to go", &claim, is_gone).await;
}
