//! What clients need beyond plain REST: OpenAPI v2 in protobuf, and watches over WebSocket.

use futures_util::StreamExt as _;
use serde_json::{Value, json};
use sluice_e2e::dev::Dev;
use sluice_e2e::kubectl::Kubectl;
use sluice_e2e::process::eventually;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;

use super::{LIMIT, assert_contains, fails, read_lines};

/// kubectl validates a List itself, against OpenAPI v2.
pub(super) fn kubectl_applies_lists(kubectl: &Kubectl) {
    let list = |image: &str| {
        let metadata = json!({"name": "listed", "labels": {"listed": ""}});
        let containers = json!([{"name": "main", "image": image}]);
        let list = json!({"apiVersion": "v1", "kind": "List", "items": [
            {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": containers}},
            {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": metadata, "rules": null},
        ]});
        list.to_string()
    };
    let apply = |input: &str| kubectl.ok_with(&["apply", "-f=-"], input);
    let created = ["pod/listed created", "k8s.io/listed created"];
    assert_contains(&apply(&list("web:1")), &created);
    assert_contains(&apply(&list("web:2")), &["pod/listed configured"]);

    let exported = kubectl.ok(&["get", "pods,roles", "-l=listed", "-o=yaml"]);
    assert_contains(&exported, &["kind: List", "image: web:2"]);
    apply(&exported.replace("image: web:2", "image: web:3"));
    let image = "-o=jsonpath={.spec.containers[0].image}";
    assert_eq!(kubectl.ok(&["get", "pod", "listed", image]), "web:3");
}

/// kubectl also falls back to OpenAPI v2 for a kind that v3 does not list.
pub(super) fn kubectl_names_a_kind_that_is_not_served(kubectl: &Kubectl) {
    let file = kubectl.config.with_file_name("unserved.json");
    for (version, kind) in [
        ("apiregistration.k8s.io/v1", "APIService"),
        ("apps/v1", "Gizmo"),
    ] {
        let object = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "a"}});
        std::fs::write(&file, object.to_string()).unwrap();
        let error = fails(kubectl, &["apply", "-f", file.to_str().unwrap()]);
        let expected = format!("no matches for kind {kind:?} in version {version:?}");
        assert_contains(&error, &[&expected]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_websocket_watch_is_drained_and_audited() {
    watch_by_websocket(None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_websocket_watch_works_through_three_embedded_apiservers() {
    watch_by_websocket(Some(3)).await;
}

#[expect(clippy::indexing_slicing, reason = "tests fail loudly")]
async fn watch_by_websocket(apiservers: Option<u8>) {
    let home = tempfile::tempdir().unwrap();
    let mut dev = Dev::new(home.path()).with_apiservers(apiservers);
    dev.start().await;
    let path = "/api/v1/namespaces?watch=true&fieldSelector=metadata.name%3Ddefault";
    let stream = dev.client().connect_tls("http/1.1").await.unwrap();
    let url = format!("wss://127.0.0.1:{}{path}", dev.api);
    let (mut socket, _) = tokio_tungstenite::client_async(url, stream).await.unwrap();
    let mut next = async || {
        let message = tokio::time::timeout(LIMIT, socket.next()).await;
        message.unwrap().unwrap().unwrap()
    };
    let text = next().await.into_text().unwrap();
    let event: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(event["type"], "ADDED");
    assert_eq!(event["object"]["metadata"]["name"], "default");

    let log = dev.dir.join("audit.log");
    let audited = || {
        let mut events = read_lines(&log);
        events.retain(|event| event["requestURI"] == path);
        events
    };
    eventually("the watch's first audit event", LIMIT, || async {
        match audited().as_slice() {
            [started] if started["responseStatus"]["code"] == 101 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;

    assert_eq!(dev.end(rustix::process::Signal::TERM, LIMIT), Some(0));
    let last = next().await;
    assert!(
        matches!(&last, Message::Close(Some(frame)) if frame.code == CloseCode::Away),
        "{last:?}"
    );
    let events = audited();
    assert_eq!(events.len(), 2, "{events:?}");
    assert_eq!(events[1]["annotations"]["sluice.io/tunnel-end"], "drained");
}
