//! Which reads a search shares, against a server that counts them.

use bytes::Bytes;
use futures_util::future::join_all;
use serde_json::json;
use sluice_core::body::Body;

use super::*;
use crate::{ResponseFuture, SendOptions};

/// Has ConfigMaps in `a`, no Secrets, too many pods for a probe, and two APIs that are down.
#[derive(Default)]
struct Server(Mutex<Vec<String>>);

impl Transport for Server {
    fn request(&self, request: http::Request<Bytes>, _: SendOptions) -> ResponseFuture<'_> {
        let path = request.uri().path().to_owned();
        self.0.lock().push(path.clone());
        let group = |name| json!({"name": name, "versions": [{"version": "v1"}]});
        let resource = |name| json!({"name": name, "kind": "A", "namespaced": true, "verbs": ["list", "delete"]});
        let in_a = json!([{"metadata": {"name": "x", "namespace": "a"}}]);
        let (code, body) = match path.as_str() {
            "/apis" => (
                200,
                json!({"groups": (["metrics.k8s.io", "down.io"].map(group))}),
            ),
            "/api/v1" => (
                200,
                json!({"resources": (["configmaps", "secrets", "pods"].map(resource))}),
            ),
            "/api/v1/configmaps" | "/api/v1/namespaces/a/configmaps" => {
                (200, json!({"metadata": {}, "items": in_a}))
            }
            "/api/v1/pods" => (
                200,
                json!({"metadata": {"continue": "more"}, "items": in_a}),
            ),
            path if path.starts_with("/api/") => (200, json!({"metadata": {}, "items": []})),
            _ => (503, json!({})),
        };
        let response = http::Response::builder().status(code);
        let response = response.body(Body::from(body.to_string().into_bytes()));
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(10)).await;
            Ok(response.unwrap())
        })
    }
}

#[tokio::test(start_paused = true)]
async fn searches_share_only_reads_that_started_after_they_arrived() {
    let inventory = Inventory::default();
    let server = Server::default();
    let find = async |namespace: &str, since| {
        let search = Search {
            namespace,
            since,
            limit: Duration::from_secs(10),
            wants_group: &|_| true,
            wants_resource: &|_, _| true,
        };
        let contents = inventory.search(&server, search).await;
        let unread: Vec<_> = contents.unread.iter().map(|it| &it.group).collect();
        assert_eq!(unread, ["down.io"]);
        Vec::from_iter(contents.resources.into_iter().map(|it| it.plural)).join(" ")
    };
    let rounds = || server.0.lock().iter().filter(|it| *it == "/apis").count();
    let arrived = clock::now();
    // The first starts at once, and the others wait for it together.
    let found = join_all(["first", "a", "b", "c"].map(|it| find(it, arrived))).await;
    assert_eq!(found, ["", "configmaps pods", "pods", "pods"]);
    assert_eq!((rounds(), server.0.lock().len()), (2, 12));

    assert_eq!(find("a", arrived).await, "configmaps pods");
    assert_eq!(server.0.lock().len(), 12);
    assert_eq!(find("a", clock::now()).await, "configmaps");
    assert_eq!(rounds(), 3);
}

#[test]
fn a_stored_resource_counts_once_in_the_first_version_that_has_it() {
    let mut contents = Contents::default();
    for (group, version, name, verb) in [
        ("a", "v2", "pools", "delete"),
        ("a", "v2", "pools/status", "delete"),
        ("a", "v2", "views", "get"),
        ("a", "v1", "queues", "delete"),
        ("a", "v1", "pools", "delete"),
        ("b", "v1", "pools", "delete"),
    ] {
        let entry = json!({"name": name, "kind": "A", "namespaced": true, "verbs": ["list", verb]});
        let entries = ApiResource::all_in(&json!({"resources": [entry]})).unwrap();
        contents.add(group, version, &entries);
    }
    let name = |found: StoredResource| [found.group, found.version, found.plural].join("/");
    let names = Vec::from_iter(contents.resources.into_iter().map(name));
    assert_eq!(names, ["a/v2/pools", "a/v1/queues", "b/v1/pools"]);
}
