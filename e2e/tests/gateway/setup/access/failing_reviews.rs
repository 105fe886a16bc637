//! While an admission webhook fails all reviews or lets them hang, callers get what they get
//! directly, and bans still apply.

use futures_util::future::join_all;
use http_body_util::Full;
use serde_json::json;
use sluice_e2e::client::Client;
use sluice_e2e::process::eventually;
use tokio::net::TcpListener;

use super::super::nodes::LIMIT;
use super::super::plane::{K3sLikeCluster, RunningGateway};
use super::callers::{CACHED, Caller, REQUESTS, named};

const BANNED: &str = "/apis/batch";
pub(super) const BAN: &str = "\
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata: {name: ban}
spec:
  cluster: '*'
  rules:
  - name: accounts
    match: {groups: ['system:serviceaccounts'], nonResourcePaths: [/apis/batch]}
    refuse: forbidden
";

pub(super) async fn check(plane: &K3sLikeCluster, site: &RunningGateway, callers: &[Caller]) {
    // Nothing listens at the webhook's address at first.
    let address = format!("127.0.0.1:{}", sluice_e2e::ports::free());
    let webhook = json!({"apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration", "metadata": {"name": "gone"},
        "webhooks": [{"name": "gone.example.com", "admissionReviewVersions": ["v1"], "timeoutSeconds": 2,
            "sideEffects": "None", "clientConfig": {"url": format!("https://{address}/")},
            "rules": [{"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["CREATE"],
                "resources": ["tokenreviews", "selfsubjectreviews", "subjectaccessreviews"]}]}]});
    plane
        .kubectl
        .ok_with(&["create", "-f", "-"], &webhook.to_string());
    until_reviews_get(plane, 500).await;
    new_callers(plane, site).await;
    unverified_callers_are_reported(plane, site).await;

    let silent = TcpListener::bind(&address).await.unwrap();
    tokio::join!(new_callers(plane, site), known_callers(callers));
    drop(silent);

    plane.kubectl("delete validatingwebhookconfiguration gone");
    until_reviews_get(plane, 201).await;
}

/// All at once, because a guard waits for its review.
async fn known_callers(callers: &[Caller]) {
    let requests = callers
        .iter()
        .flat_map(|caller| REQUESTS.map(|spec| (caller, spec)));
    join_all(requests.map(|(caller, spec)| async move {
        let through = caller.through_gateway(spec).await;
        let direct = caller.directly(spec).await;
        let name = caller.name;
        assert_eq!(
            through.status, direct.status,
            "{name} {spec:?}: {through:?}"
        );
    }))
    .await;
    let banned = named(callers, "token").through_gateway(("GET", BANNED, ""));
    assert_eq!(banned.await.status, 403);
}

async fn new_callers(plane: &K3sLikeCluster, site: &RunningGateway) {
    let token = plane.kubectl("create token stays");
    let [portal, alice] = ["portal", "alice"].map(|it| plane.client_ca.issue(it, &["new"], &[]));
    for (certificate, token, target, expected) in [
        (None, Some(token.as_str()), None, 200),
        (None, Some(&token), Some("dave"), 200),
        (None, Some(&token), Some("nobody"), 403),
        (None, Some("opaque"), None, 200),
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
    // A service account has its name without a review.
    for (token, expected) in [(token.as_str(), 403), ("opaque", 503)] {
        let client = plane.client(site.port, None).with_token(token);
        assert_eq!(
            client.once("GET", BANNED, "").await.unwrap().status,
            expected
        );
    }
    let groups: String = (0..70).map(|n| format!("--as-group=team-{n} ")).collect();
    let server = format!("--server=https://127.0.0.1:{}", site.port);
    plane.kubectl(&format!("{server} --as=dave {groups}get --raw /api"));
}

async fn unverified_callers_are_reported(plane: &K3sLikeCluster, site: &RunningGateway) {
    let client = plane.client(site.port, Some(&plane.admin));
    for _ in 0..10 {
        assert_eq!(read_as(&client, Some("erin")).await, 403);
    }
    let status = plane.sluice("status --kubeconfig site/admin.kubeconfig", 1);
    assert!(status.contains("x unverified caller"), "{status}");
    let request = client
        .request("GET", "/api")
        .header("impersonate-user", "erin");
    let connection = client.http2().await.unwrap();
    let response = connection
        .exchange(request.body(Full::default()).unwrap())
        .await
        .unwrap();
    let event = super::trail::find(
        plane,
        "site/state/audit.log",
        &response.headers,
        "ResponseComplete",
    )
    .await;
    assert_eq!(event["user"]["username"], "root");
    assert_eq!(event["impersonatedUser"]["username"], "erin");
    // Anybody can name a target, so the requests count for their caller.
    let top = plane.sluice("top -o json --kubeconfig site/admin.kubeconfig", 0);
    assert!(top.contains(r#""root""#), "{top}");
    assert!(!top.contains(r#""erin""#), "{top}");
}

async fn read_as(client: &Client, target: Option<&str>) -> u16 {
    let mut request = client.request("GET", CACHED.1);
    if let Some(target) = target {
        request = request.header("impersonate-user", target);
    }
    let connection = client.http2().await.unwrap();
    let request = request.body(Full::default()).unwrap();
    let response = connection.exchange(request).await.unwrap();
    // The review of an invalid token ends before admission.
    assert!(
        response.status == 401 || !response.headers.contains_key("x-sluice-origin"),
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
