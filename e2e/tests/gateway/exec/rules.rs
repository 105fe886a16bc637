//! Rules against the requests that kubectl and informers really send.

use std::time::Duration;

use http_body_util::{BodyExt as _, Full};
use sluice_e2e::process::eventually;

use super::fixture::{Fixture, POD};
use super::session::run;

const RULES: &str = "\
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata: { name: r }
spec:
  cluster: '*'
  rules:
  - { name: reads, match: { verbs: [get, watch] }, exempt: true }
  - { name: no-exec, match: { verbs: [create], resources: [pods/exec] }, refuse: forbidden }
  - { name: no-secrets, match: { verbs: [list], resources: [secrets] }, refuse: forbidden }
  - { name: lists, match: { verbs: [list], resources: [pods] }, inFlight: { max: 1 } }
  - { name: unknown, match: { resources: [gadgets] }, refuse: forbidden }
";

const STREAMING: &str =
    "watch=1&sendInitialEvents=true&allowWatchBookmarks=true&resourceVersionMatch=NotOlderThan";

#[tokio::test(flavor = "multi_thread")]
async fn rules_apply_to_exec_and_streaming_lists() {
    let mut fixture = Fixture::start().await;
    std::fs::write(fixture.stack.rules.join("limits.yaml"), RULES).unwrap();
    let admin = &fixture.stack.gateway.admin;
    let reloaded = admin.once("POST", "/admin/v1/reload", "").await.unwrap();
    assert!(reloaded.status.is_success(), "{}", reloaded.json());

    for variant in fixture.protocols() {
        let (code, _, errors) = run(variant.command(&["exec", POD, "--", "true"]), None).await;
        assert_eq!(code, Some(1), "{}: {errors}", variant.name);
        assert!(errors.contains("r/no-exec"), "{}: {errors}", variant.name);
    }

    let client = fixture.stack.admin();
    let connection = client.http2().await.unwrap();
    let open = async |resource: &str, accept: &str| {
        let request = client.request("GET", &format!("/api/v1/{resource}?{STREAMING}"));
        let request = request.header("accept", accept).body(Full::default());
        connection.open(request.unwrap()).await.unwrap()
    };
    assert_eq!(open("secrets", "application/json").await.status(), 403);
    // Each list gets the only permit while the earlier ones go on as watches.
    let mut watches = Vec::new();
    let json = "application/json";
    let protobuf = "application/vnd.kubernetes.protobuf";
    for accept in [json, protobuf, json] {
        let response = open("pods", accept).await;
        assert_eq!(response.status(), 200, "list {}", watches.len());
        let content_type = response.headers()["content-type"].to_str().unwrap();
        assert!(content_type.starts_with(accept), "{content_type}");
        let mut body = response.into_body();
        let mut seen = Vec::<u8>::new();
        while !String::from_utf8_lossy(&seen).contains("k8s.io/initial-events-end") {
            seen.extend(body.frame().await.unwrap().unwrap().into_data().unwrap());
        }
        watches.push(body);
    }

    let log = fixture.stack.gateway.process().unwrap().log.clone();
    let warning = "rule r/unknown names resource `gadgets`, which API discovery does not list";
    eventually("the warning", Duration::from_secs(30), || async {
        let text = std::fs::read_to_string(&log).unwrap();
        text.contains(warning).then_some(()).ok_or(text)
    })
    .await;
}
