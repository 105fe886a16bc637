//! Guards beside operators, their admission webhooks, and deployment tools.

use std::sync::Arc;

use base64::Engine as _;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use sluice_e2e::fake::{Fake, answer};

use super::*;

const DEFAULT: &str = "/api/v1/namespaces/default";

pub(super) fn a_controller_deletes_its_own_copies(rig: &Rig) {
    rig.ok("kubectl create rolebinding programs --clusterrole=cluster-admin --group=system:serviceaccounts");
    let run = |account: &str, line: &str| {
        format!("kubectl --as system:serviceaccount:ops:{account} {line}")
    };
    let metadata = json!({"name": "copy", "labels": labels("copy", true)});
    let copy =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"a": "b"}});
    std::fs::write(rig.path("copy.json"), copy.to_string()).unwrap();
    let delete = "delete configmap copy";

    rig.ok(&run(
        "acme",
        "create -f copy.json --field-manager=acme-backup",
    ));
    rig.denied(&format!("kubectl {delete}"), "default/roots");
    rig.denied(&run("janitor", delete), "default/roots");
    rig.ok(&run("acme", delete));

    rig.ok(&run(
        "acme",
        "apply --server-side -f copy.json --field-manager=acme",
    ));
    rig.deliberately(&run("acme", delete), "default/roots");
}

/// Flux takes over the fields of every manager whose name begins with `kubectl`.
pub(super) fn the_manuals_label_survives_a_takeover(rig: &Rig) {
    let manifest = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "gitops", "labels": {"team": "a"}}});
    let apply = format!("kubectl apply --server-side --field-manager=flux -f - <<< '{manifest}'");
    let label = documented("kubectl label").lines().next().unwrap();
    rig.ok(&format!(
        "{apply}\n{}",
        label.replace("$ ", "").replace("shop", "gitops")
    ));
    let managers =
        rig.ok("kubectl get namespace gitops -o jsonpath={.metadata.managedFields[*].manager}");
    assert_eq!(managers, "flux sluice");
    rig.ok(&apply);
    rig.denied("kubectl delete namespace gitops", "default/roots");
}

/// The webhook rejects every dry run, and every eviction as KubeVirt's does.
pub(super) async fn a_failed_dry_run_neither_stops_nor_admits(rig: &Rig) {
    let reviews = Arc::new(Mutex::new(Vec::new()));
    let pki = &rig.stack.pki;
    let seen = Arc::clone(&reviews);
    let webhook = Fake::start(0, &pki.serving, move |request| {
        let seen = Arc::clone(&seen);
        async move {
            let body = request.into_body().collect().await.unwrap().to_bytes();
            let review: Value = serde_json::from_slice(&body).unwrap();
            let is_real = at(&review, "/request/dryRun") != true;
            let operation = at(&review, "/request/operation");
            seen.lock().push(format!("{} {is_real}", at(&review, "/request/kind/kind").as_str().unwrap()));
            let response = json!({
                "uid": at(&review, "/request/uid"), "allowed": is_real && operation != "CREATE",
                "status": {"code": 429, "message": "try again"},
            });
            let review = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
            answer(200, review.to_string())
        }
    })
    .await;
    let ca = base64::prelude::BASE64_STANDARD.encode(std::fs::read(&pki.authority.ca).unwrap());
    let rule = json!({"operations": ["CREATE", "UPDATE"], "apiGroups": ["", "apps"], "apiVersions": ["v1"], "resources": ["configmaps", "deployments", "pods/eviction"]});
    rig.create(&[
        pod("machine", &labels("machine", true), ""),
        workload("Deployment", "machine", true),
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "machine", "labels": labels("machine", true)}}),
        json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
            "metadata": {"name": "mover"},
            "webhooks": [{
                "name": "mover.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "NoneOnDryRun",
                "clientConfig": {"url": format!("https://127.0.0.1:{}", webhook.port), "caBundle": ca},
                "rules": [rule], "timeoutSeconds": 30,
            }],
        }),
    ]);
    rig.until(
        "the webhook",
        "! kubectl label configmap machine a=b --dry-run=server",
    )
    .await;
    let admin = rig.admin();
    let eviction =
        json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "machine"}});
    let relabel = |key: &str| json!({"metadata": {"labels": {key: "false"}}});
    let scale = |replicas: u8| json!({"spec": {"replicas": replicas}});
    let evict = format!("{DEFAULT}/pods/machine/eviction");
    let map = format!("{DEFAULT}/configmaps/machine");
    let deployment = "/apis/apps/v1/namespaces/default/deployments/machine";
    // The reviews that each request causes, with whether they are real.
    #[rustfmt::skip]
    let steps = [
        ("POST", evict.as_str(), eviction, 429, "Eviction true"),
        ("PATCH", &map, relabel("other"), 200, "ConfigMap true"),
        ("PATCH", &map, relabel("sluice.io/critical"), 429, "ConfigMap false"),
        ("PATCH", deployment, scale(4), 200, "Deployment false, Deployment true"),
        ("PATCH", deployment, scale(1), 429, "Deployment false"),
    ];
    for (method, path, body, status, expected) in steps {
        reviews.lock().clear();
        let response = admin.once(method, path, body.to_string()).await;
        assert_eq!(response.unwrap().status, status, "{body}");
        assert_eq!(reviews.lock().join(", "), expected, "{body}");
    }
    rig.ok("kubectl delete validatingwebhookconfiguration mover");
    rig.until(
        "the webhook to go",
        "kubectl label configmap machine a=b --dry-run=server",
    )
    .await;
}

/// The server ignores both dry runs and media types.
pub(super) async fn an_aggregated_server_gets_only_the_clients_writes(rig: &Rig) {
    let object = json!({"metadata": {"name": "a", "labels": labels("a", true)}}).to_string();
    let updates = Arc::new(Mutex::new(0));
    let stored = object.clone();
    let seen = Arc::clone(&updates);
    let server = Fake::start(0, &rig.stack.pki.serving, move |request| {
        let stored = stored.clone();
        let seen = Arc::clone(&seen);
        async move {
            *seen.lock() += u8::from(request.method() != "GET");
            request.into_body().collect().await.unwrap();
            answer(200, stored)
        }
    })
    .await;
    let service = json!({"namespace": "default", "name": "extension", "port": server.port});
    rig.ok("kubectl create service externalname extension --external-name localhost");
    rig.create(&[json!({
        "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
        "metadata": {"name": "v1.extension.example.com"},
        "spec": {
            "group": "extension.example.com", "version": "v1", "groupPriorityMinimum": 100,
            "versionPriority": 1, "insecureSkipTLSVerify": true, "service": service,
        },
    })]);
    let path = "/apis/extension.example.com/v1/things/a";
    rig.until("the server", &format!("kubectl get --raw {path}"))
        .await;
    let nobody = rig.client(&rig.stack.pki.authority.issue("nobody", &[], &[]));
    let admin = rig.admin();
    for (client, method, body, status) in [
        (&admin, "PUT", object.as_str(), 200),
        (&admin, "PUT", r#"{"metadata": {"name": "a"}}"#, 403),
        (&admin, "PATCH", r#"{"metadata": {"labels": null}}"#, 403),
        (&admin, "DELETE", "", 403),
        (&nobody, "DELETE", "", 403),
    ] {
        let response = client.once(method, path, body.to_owned()).await.unwrap();
        let found = (response.status.as_u16(), *updates.lock());
        assert_eq!(found, (status, 1), "{method} {body}");
    }
    rig.ok("kubectl delete apiservice v1.extension.example.com");
    let is_gone = "! grep -q extension.example.com <(kubectl get --raw /apis)";
    rig.until("the group to go", is_gone).await;
}

pub(super) async fn secrets_are_checked_without_a_feed(rig: &Rig) {
    rig.ok("kubectl create secret generic token && kubectl create configmap fed");
    rig.ok("kubectl label secret/token configmap/fed sluice.io/critical=true");
    rig.denied(
        "kubectl label secret token sluice.io/critical-",
        "default/roots",
    );
    let feeds = rig
        .stack
        .gateway
        .admin
        .once("GET", "/admin/v1/cache", "")
        .await;
    let feeds = at(&feeds.unwrap().json(), "/items").to_string();
    assert!(
        feeds.contains("configmaps") && !feeds.contains("secrets"),
        "{feeds}"
    );
}
