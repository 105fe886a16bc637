//! Collection deletes at an apiserver that has not reached the version which the guards pin.
//!
//! The relay makes every pinned delete fail with 504. The gateway then checks the request again, and
//! repeats it without a version.

use super::*;

pub(in crate::guards) async fn collections_are_deleted_despite_a_lagging_cache(rig: &Rig) {
    let front = Front::start(rig, "lagging").await;
    front.relay.lag();
    the_deletion_is_repeated_and_saved_once(&front).await;
    the_second_check_protects_what_came_meanwhile(&front).await;
    an_override_covers_both_attempts(&front).await;
}

/// Deletes the ConfigMaps of `app`, and returns the statuses that the client and the relay saw.
async fn delete(front: &Front, app: &str, accept: &str) -> (u16, Vec<String>) {
    let client = front.client(PERSON);
    let path = format!(
        "{}?labelSelector=app%3D{app}",
        front.collection("configmaps")
    );
    let request = client.request("DELETE", &path).header("accept", accept);
    let request = request.body(http_body_util::Full::default()).unwrap();
    front.relay.take_requests("");
    let connection = client.http2().await.unwrap();
    let response = connection.exchange(request).await.unwrap();
    let mut sent = front.relay.take_requests(app);
    sent.retain(|summary| summary.starts_with("DELETE"));
    (response.status.as_u16(), sent)
}

async fn exists(front: &Front, name: &str) -> bool {
    let path = format!("{}/{name}", front.collection("configmaps"));
    front.direct.once("GET", &path, "").await.unwrap().status == 200
}

async fn the_deletion_is_repeated_and_saved_once(front: &Front) {
    for (app, accept) in [("in-json", JSON), ("in-protobuf", PROTOBUF)] {
        let name = format!("{app}-map");
        let is_critical = false;
        let labels = labels(app, is_critical);
        front.create_named("configmaps", &name, &labels).await;
        let (status, sent) = delete(front, app, accept).await;
        assert_eq!(sent, ["DELETE 504", "DELETE 200"], "{accept}");
        assert_eq!(status, 200);
        assert!(!exists(front, &name).await);
        // The recycle bin must hold one copy, although the delete was sent twice.
        let files = std::fs::read_dir(front.site.path("state/bin/main")).unwrap();
        let texts = files.flat_map(|file| std::fs::read_to_string(file.unwrap().path()));
        assert_eq!(texts.filter(|text| text.contains(&name)).count(), 1);
    }
}

/// Leaves the protected ConfigMap "late" for the next scenario.
async fn the_second_check_protects_what_came_meanwhile(front: &Front) {
    let is_critical = true;
    let object = json!({"metadata": {"name": "late", "labels": labels("vault", is_critical)}});
    let collection = front.collection("configmaps");
    front.relay.create_before_next_lag(collection, object);
    let (status, sent) = delete(front, "vault", JSON).await;
    assert_eq!(sent, ["DELETE 504"]);
    assert_eq!(status, 403);
    assert!(exists(front, "late").await);
}

/// Needs the protected ConfigMap "late", so that both checks depend on the override.
async fn an_override_covers_both_attempts(front: &Front) {
    let grant = json!({
        "cluster": "main", "action": "delete", "resource": "configmaps",
        "namespace": front.namespace, "name": "*", "reason": "clean-up",
    });
    let operator = front.site.gateway().admin.clone();
    let granted = operator.once("POST", "/admin/v1/guards/override", grant.to_string());
    let granted = granted.await.unwrap();
    assert!(granted.status.is_success(), "{granted:?}");
    let (status, sent) = delete(front, "vault", JSON).await;
    assert_eq!(sent, ["DELETE 504", "DELETE 200"]);
    assert_eq!(status, 200);
    assert!(!exists(front, "late").await);
}
