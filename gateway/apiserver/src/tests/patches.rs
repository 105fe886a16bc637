//! Tests of the patch formats and their limits.

use super::*;

#[tokio::test]
async fn each_format_changes_an_object() {
    let client = Client::new().await;
    client
        .create(
            CONFIGMAPS,
            json!({"metadata": {"name": "a"}, "data": {"x": "1", "y": "2"}}),
        )
        .await;
    let one = format!("{CONFIGMAPS}/a");
    let json = json!([
        {"op": "test", "path": "/data/x", "value": "1"},
        {"op": "replace", "path": "/data/x", "value": "3"},
    ]);
    assert_eq!(
        client.patch("json", &one, json.clone()).await.json["data"]["x"],
        "3"
    );
    assert_eq!(
        client.patch("json", &one, json).await.code,
        422,
        "the test no longer holds"
    );
    let merge = client
        .patch("merge", &one, json!({"data": {"y": null, "z": "4"}}))
        .await
        .json;
    assert_eq!(merge["data"], json!({"x": "3", "z": "4"}));
    let strategic = json!({"metadata": {"finalizers": ["x.io/a"]}, "data": {"x": "5"}});
    client.patch("strategic-merge", &one, strategic).await;
    let more = json!({"metadata": {"finalizers": ["x.io/b"]}});
    let merged = client.patch("strategic-merge", &one, more).await.json;
    assert_eq!(
        merged["metadata"]["finalizers"],
        json!(["x.io/a", "x.io/b"])
    );
    assert_eq!(
        client
            .patch("merge", &format!("{CONFIGMAPS}/b"), json!({}))
            .await
            .code,
        404
    );
}

#[tokio::test]
async fn patch_rejects_changed_name_uid_or_stale_version() {
    let client = Client::new().await;
    let created = client.create(CONFIGMAPS, named("a")).await;
    let one = format!("{CONFIGMAPS}/a");
    let rename = client.patch("merge", &one, named("b")).await;
    assert_eq!(rename.code, 400);
    client
        .patch("merge", &one, json!({"data": {"x": "1"}}))
        .await;
    let stale = json!({"metadata": {"resourceVersion": created["metadata"]["resourceVersion"]}});
    assert_eq!(client.patch("merge", &one, stale).await.code, 409);
    let uid = client
        .patch("merge", &one, json!({"metadata": {"uid": "x"}}))
        .await;
    assert_eq!(uid.code, 409);
}

#[tokio::test]
async fn server_side_apply_is_rejected_with_advice() {
    let client = Client::new().await;
    client.create(CONFIGMAPS, named("a")).await;
    let body = ("application/apply-patch+yaml", "{}".to_owned());
    let one = format!("{CONFIGMAPS}/a");
    let refused = client.call(Method::PATCH, &one, Some(body)).await;
    assert_eq!(refused.code, 415);
    assert!(
        refused.json["message"]
            .as_str()
            .unwrap()
            .contains("server-side apply")
    );
}

#[tokio::test]
async fn racing_patches_all_take_effect() {
    let client = Client::new().await;
    client.create(CONFIGMAPS, named("a")).await;
    let one = format!("{CONFIGMAPS}/a");
    let patch = |n: usize| client.patch("merge", &one, json!({"data": {format!("k{n}"): "v"}}));
    let replies = tokio::join!(patch(1), patch(2), patch(3));
    for reply in [replies.0, replies.1, replies.2] {
        assert_eq!(reply.code, 200);
    }
    let data = client.get(&one).await.json["data"].clone();
    assert_eq!(data.as_object().unwrap().len(), 3);
}

#[tokio::test]
async fn patch_depth_is_bounded() {
    let client = Client::new().await;
    client
        .create(
            CONFIGMAPS,
            json!({"metadata": {"name": "a"}, "x": {"a": {}}}),
        )
        .await;
    let one = format!("{CONFIGMAPS}/a");
    // Copying the object into its deepest field doubles its depth. Seventeen copies would overflow
    // the stack.
    let mut copies = Vec::new();
    let mut depth = 1;
    while depth < 100_000 {
        let bottom = format!("/x{}", "/a".repeat(depth + 1));
        copies.push(json!({"op": "copy", "from": "/x", "path": bottom}));
        depth = 2 * depth + 1;
    }
    assert_eq!(client.patch("json", &one, json!(copies)).await.code, 422);
    // Each step is within the parser's depth limit, but their sum is not.
    let mut inner = json!({});
    for _ in 0..100 {
        inner = json!({ "a": inner });
    }
    let steps = json!([
        {"op": "add", "path": "/x/b", "value": inner},
        {"op": "add", "path": format!("/x/b{}/c", "/a".repeat(100)), "value": inner},
    ]);
    assert_eq!(client.patch("json", &one, steps).await.code, 400);
    // Moving a value back and forth adds no depth.
    let to_and_fro = [
        json!({"op": "move", "from": "/x/a", "path": "/y"}),
        json!({"op": "move", "from": "/y", "path": "/x/a"}),
    ];
    let moves: Vec<_> = to_and_fro.iter().cycle().take(2000).collect();
    assert_eq!(client.patch("json", &one, json!(moves)).await.code, 200);
    assert_eq!(client.delete(&one).await.code, 200);
}
