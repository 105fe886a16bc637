//! Small requests that would reach beyond their sender's rights, or take all memory, stack or time.

use sluice_core::json::abyss;

use super::access::{RBAC, ask, get_as};
use super::*;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// Gives ann a cluster role in `default`, naming her so many times.
async fn ann_is(role: &str, times: usize) -> Client {
    let client = Client::new().await;
    let mut binding = named("ann");
    binding["roleRef"] = json!({"kind": "ClusterRole", "name": role});
    binding["subjects"] = vec![json!({"kind": "User", "name": "ann"}); times].into();
    client
        .make(&format!("{RBAC}/namespaces/default/rolebindings"), binding)
        .await;
    client
}

fn definition(name: &str, field: &Value) -> Value {
    let (plural, group) = name.split_once('.').unwrap();
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"a": field}}});
    json!({
        "metadata": {"name": name, "annotations": {"api-approved.kubernetes.io": "x"}},
        "spec": {
            "group": group, "scope": "Cluster", "names": {"plural": plural, "kind": "Thing"},
            "versions": [{"name": "v2", "served": true, "storage": true, "schema": schema}],
        },
    })
}

#[track_caller]
fn is_refused(answer: &Answer, code: u16, why: &str) {
    let message = answer.json["message"].to_string();
    assert!(
        answer.code == code && message.contains(why),
        "{}: {message:.300}",
        answer.code
    );
}

/// Stored, a rule of this form would be empty when it is checked, and anything when it is read back.
#[tokio::test]
async fn no_text_becomes_json_behind_the_checks() {
    let (client, one) = (Client::new().await, format!("{CONFIGMAPS}/a"));
    client.make(CONFIGMAPS, named("a")).await;
    let deep = format!(r#"{{"metadata":{{"name":"a"}},"x":{}}}"#, abyss(200));
    for (method, media) in [
        (Method::PUT, "application/json"),
        (Method::PUT, "application/yaml"),
        (Method::PATCH, "application/merge-patch+json"),
        (Method::PATCH, "application/strategic-merge-patch+json"),
    ] {
        is_refused(
            &client.call(method, &one, Some((media, deep.clone()))).await,
            400,
            "is reserved",
        );
    }
    let built = json!([
        {"op": "add", "path": "/x", "value": [{}]},
        {"op": "add", "path": "/x/0/$serde_json::private::RawValue", "value": "!"},
    ]);
    is_refused(
        &client.patch("json", &one, built).await,
        400,
        "may begin with",
    );
    assert_eq!(client.delete(&one).await.code, 200);
}

#[tokio::test]
async fn a_namespace_holds_no_others() {
    let client = ann_is("cluster-admin", 1).await;
    for name in ["victim", "namespaces"] {
        client.make("/api/v1/namespaces", named(name)).await;
        assert_eq!(
            client.get(&format!("/api/v1/namespaces/{name}")).await.code,
            200
        );
    }
    let own = "/api/v1/namespaces/default";
    assert_eq!(get_as(&client, "ann", own).await, 200);
    for (method, rest) in [
        (Method::GET, "namespaces"),
        (Method::GET, "n%61mespaces"),
        (Method::POST, "namespaces"),
        (Method::PUT, "namespaces/victim/finalize"),
        (Method::DELETE, "namespaces/victim"),
    ] {
        let answer = ask(&client, "ann", method, &format!("{own}/{rest}"), json!({})).await;
        assert_eq!(answer.code, 404, "{rest}");
    }
}

/// Its end would delete them all.
#[tokio::test]
async fn no_definition_takes_the_objects_of_a_built_in_kind() {
    let taken = definition("clusterrolebindings.rbac.authorization.k8s.io", &json!({}));
    is_refused(
        &Client::new().await.post(DEFINITIONS, taken).await,
        422,
        "built-in",
    );
}

#[tokio::test]
async fn roles_and_bindings_do_not_multiply() {
    let (once, often) = (ann_is("admin", 1).await, ann_is("admin", 1_000).await);
    let review = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
    let rules = async |client| {
        let asked = json!({"spec": {"namespace": "default"}});
        let answer = ask(client, "ann", Method::POST, review, asked).await;
        answer.json["status"]["resourceRules"]
            .as_array()
            .unwrap()
            .len()
    };
    assert_eq!(rules(&once).await, rules(&often).await);
    let (mut role, many) = (named("r"), vec!["a"; 200]);
    role["rules"] =
        json!([{"verbs": many, "apiGroups": many, "resources": many, "resourceNames": many}]);
    let roles = format!("{RBAC}/namespaces/default/roles");
    is_refused(
        &ask(&once, "ann", Method::POST, &roles, role).await,
        403,
        "too many",
    );
}

#[tokio::test]
async fn long_lists_make_short_work() {
    let client = Client::new().await;
    let many: Vec<_> = (0..20_000).collect();
    let owned = json!({"metadata": {"name": "a", "ownerReferences": many}});
    let refused = client.post(CONFIGMAPS, owned).await;
    assert_eq!(
        refused.json["details"]["causes"].as_array().unwrap().len(),
        64
    );
    client.make(CONFIGMAPS, named("a")).await;
    let mut steps = vec![json!({"op": "remove", "path": "/x/0"}); 5_000];
    steps[0] = json!({"op": "add", "path": "/x", "value": many});
    let one = format!("{CONFIGMAPS}/a");
    is_refused(
        &client.patch("json", &one, steps.into()).await,
        422,
        "moves too much",
    );
    let nested = json!({"metadata": {"finalizers": [[0]]}});
    is_refused(
        &client.patch("strategic-merge", &one, nested).await,
        422,
        "cannot name",
    );
    let patch = json!({"metadata": {"finalizers": many}});
    is_refused(
        &client.patch("strategic-merge", &one, patch).await,
        422,
        "too long to merge",
    );
}

#[tokio::test]
async fn no_definition_makes_objects_without_end() {
    let client = Client::new().await;
    let tenfold = (0..10).fold(json!({"default": "x".repeat(100)}), |inner, _| {
        json!({"type": "array", "default": vec![json!({}); 10], "items": {"properties": {"a": inner}}})
    });
    client
        .make(DEFINITIONS, definition("things.example.com", &tenfold))
        .await;
    is_refused(
        &client.post("/apis/example.com/v2/things", named("a")).await,
        422,
        "too large",
    );
    let mut deep = definition("things.example.org", &json!({}));
    let scale =
        json!({"specReplicasPath": ".spec".repeat(50_000), "statusReplicasPath": ".status.a"});
    deep["spec"]["versions"][0]["subresources"] = json!({"scale": scale});
    is_refused(&client.post(DEFINITIONS, deep).await, 422, "field names");
}

#[tokio::test]
async fn a_cell_is_not_made_of_every_pair() {
    let (mut object, many) = (named("a"), vec![json!({}); 50_000]);
    object["subsets"] = json!([{"addresses": many, "ports": many}]);
    let request = Request::post("/api/v1/namespaces/default/endpoints")
        .header("accept", "application/json;as=Table;g=meta.k8s.io;v=v1")
        .body(Body::from(object.to_string().into_bytes()));
    let table = Client::new().await.send(request.unwrap()).await.into_body();
    let table = table.collect().await.unwrap().to_bytes();
    assert!(String::from_utf8_lossy(&table).contains(":0,:0,:0 + 2499999997 more"));
}

#[tokio::test]
async fn what_is_repeated_has_a_bound() {
    let client = Client::new().await;
    let terms = format!(
        "/api/v1/pods?fieldSelector={}",
        "status.phase!%3Dx,".repeat(33)
    );
    is_refused(&client.get(&terms).await, 400, "32 terms");
    let objects = json!({"x": vec![json!({"": 0}); 200_000]});
    is_refused(
        &client.post(CONFIGMAPS, objects).await,
        400,
        "too many fields and items",
    );
    let mut names = definition("things.example.com", &json!({}));
    names["spec"]["names"]["shortNames"] = vec!["a"; 65].into();
    is_refused(&client.post(DEFINITIONS, names).await, 422, "64 entries");
    let quoted = format!("{CONFIGMAPS}/{}", "&".repeat(60_000));
    let refused = ask(&client, "ann", Method::GET, &quoted, json!({})).await;
    assert!(refused.code == 403 && refused.json.to_string().len() < 4096);
}
