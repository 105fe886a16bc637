//! While an admission webhook fails all reviews, callers that the gateway has never seen get what
//! they get directly.

use http_body_util::Full;
use serde_json::json;
use sluice_e2e::client::Client;
use sluice_e2e::process::eventually;

use super::super::nodes::LIMIT;
use super::super::plane::{K3sLikeCluster, RunningGateway};
use super::callers::CACHED;

pub(super) async fn check(plane: &K3sLikeCluster, site: &RunningGateway) {
    // Nothing listens at the webhook's address.
    let webhook = json!({"apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration", "metadata": {"name": "gone"},
        "webhooks": [{"name": "gone.example.com", "admissionReviewVersions": ["v1"],
            "sideEffects": "None", "clientConfig": {"url": "https://127.0.0.1:1/"},
            "rules": [{"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["CREATE"],
                "resources": ["tokenreviews", "subjectaccessreviews"]}]}]});
    (plane.kubectl).ok_with(&["create", "-f", "-"], &webhook.to_string());
    until_reviews_get(plane, 500).await;

    let token = plane.kubectl("create token stays");
    let [portal, alice] = ["portal", "alice"].map(|it| plane.client_ca.issue(it, &["new"], &[]));
    for (certificate, token, target, expected) in [
        (None, Some(token.as_str()), None, 200),
        (None, Some(&token), Some("dave"), 200),
        (None, Some(&token), Some("nobody"), 403),
        (None, Some("forged"), None, 401),
        (Some(&portal), None, Some("dave"), 200),
        (Some(&portal), None, Some("nobody"), 403),
        (Some(&alice), None, Some("dave"), 403),
    ] {
        for port in [plane.apiserver.port, site.port] {
            let mut client = plane.client(port, certificate);
            client.token = token.map(str::to_owned);
            let status = read_as(&client, target).await;
            assert_eq!(status, expected, "{port}: {token:?} as {target:?}");
        }
    }

    plane.kubectl("delete validatingwebhookconfiguration gone");
    until_reviews_get(plane, 201).await;
}

async fn read_as(client: &Client, target: Option<&str>) -> u16 {
    let mut request = client.request("GET", CACHED.1);
    if let Some(target) = target {
        request = request.header("impersonate-user", target);
    }
    let connection = client.http2().await.unwrap();
    let request = request.body(Full::default()).unwrap();
    let response = connection.exchange(request).await.unwrap();
    assert!(
        !response.headers.contains_key("x-sluice-origin"),
        "{response:?}"
    );
    response.status.as_u16()
}

async fn until_reviews_get(plane: &K3sLikeCluster, status: u16) {
    let path = "/apis/authentication.k8s.io/v1/tokenreviews";
    eventually("the webhook's change", LIMIT, || async {
        let review = r#"{"spec": {"token": "any"}}"#;
        let response = plane.apiserver.direct.once("POST", path, review).await;
        let found = response.unwrap().status;
        (found == status).then_some(()).ok_or(found.to_string())
    })
    .await;
}
