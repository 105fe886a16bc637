//! Every request is in some audit log from its start, with its real caller.

use serde_json::Value;
use sluice_e2e::process::eventually;

use super::super::nodes::LIMIT;
use super::super::plane::{K3sLikeCluster, RunningGateway};
use super::callers::{CACHED, Caller, FORWARDED, named};

pub(super) async fn check(plane: &K3sLikeCluster, site: &RunningGateway, callers: &[Caller]) {
    let response = named(callers, "portal").through_gateway(FORWARDED).await;
    let event = find(
        plane,
        "apiserver.audit",
        &response.headers,
        "ResponseComplete",
    )
    .await;
    assert_eq!(event["user"]["username"], "portal");
    assert_eq!(event["impersonatedUser"]["username"], "dave");

    let client = plane.client(site.port, None);
    let log = "site/state/audit.log";
    for path in [CACHED.1.to_owned(), format!("{}&watch=1", CACHED.1)] {
        let request = client.request("GET", &path).body(Default::default());
        let connection = &named(callers, "certificate").connection;
        let open = connection.open(request.unwrap()).await.unwrap();
        assert_eq!(open.headers()["x-sluice-origin"], "cache");
        let event = find(plane, log, open.headers(), "ResponseStarted").await;
        assert_eq!(event["user"]["username"], "alice");
    }
}

/// The apiserver logs the bodies of reviews.
pub(super) fn has_no_tokens(plane: &K3sLikeCluster) {
    let log = plane.read("apiserver.audit");
    assert!(log.contains("SelfSubjectReview") && !log.contains(r#""token":"eyJ"#));
}

pub(super) async fn find(
    plane: &K3sLikeCluster,
    log: &str,
    response: &http::HeaderMap,
    stage: &str,
) -> Value {
    let id = response["audit-id"].to_str().unwrap();
    eventually(&format!("{stage} in {log}"), LIMIT, || async {
        let text = plane.read(log);
        let mut events = text
            .lines()
            .filter_map(|it| serde_json::from_str::<Value>(it).ok());
        let found = events.find(|it| it["auditID"] == id && it["stage"] == stage);
        found.ok_or_else(|| id.to_owned())
    })
    .await
}
