//! A real kube-apiserver before and after its etcd is migrated.

use serde_json::{Value, json};
use sluice_e2e::apiserver::{Apiserver, ClusterPki, Storage};
use sluice_e2e::etcd::Etcd;
use sluice_e2e::parts::Parts;

use super::command::{begin, path, serve, wait_for_log};

const CONFIGMAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn request(server: &Apiserver, method: &str, path: &str, body: Value) -> Value {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let response = server.direct.once(method, path, body).await.unwrap();
    assert!(
        response.status.is_success(),
        "{method} {path}: {}",
        response.json()
    );
    response.json()
}

fn version(object: &Value) -> u64 {
    let version = object["metadata"]["resourceVersion"].as_str();
    version.unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn apiserver_sees_the_same_resource_versions_after_migration() {
    let parts = Parts::require(&["etcd", "kube-apiserver"]);
    let dir = tempfile::tempdir().unwrap();
    let etcd = Etcd::start(&parts, dir.path()).await;
    let pki = ClusterPki::new(dir.path(), &[]);
    let storage = |url: &str| Storage {
        url: url.to_owned(),
        tls: None,
    };
    let before = &storage(&etcd.url);
    let mut server = Apiserver::new("before", &parts, dir.path(), &pki, before, &[]);
    server.start();
    server.ready().await;
    let data = dir.path().join("data");
    let args = ["--from", &etcd.url, "--data-dir", path(&data), "--follow"];
    let mut migration = begin("moving", dir.path(), &args);
    wait_for_log(&migration, "caught up").await;
    // These objects are written while the migration follows the source.
    for n in 0..20 {
        let object = json!({"metadata": {"name": format!("one-{n}")}, "data": {"n": "1"}});
        request(&server, "POST", CONFIGMAPS, object).await;
    }
    let known = request(&server, "GET", &format!("{CONFIGMAPS}/one-7"), Value::Null).await;
    let listed = request(&server, "GET", CONFIGMAPS, Value::Null).await;
    server.terminate();
    let status = migration.terminate(super::command::LIMIT);
    assert!(status.success(), "{}", migration.log_tail(40));

    let served = serve("served", &data).await;
    let after = &storage(&served.url);
    let mut server = Apiserver::new("after", &parts, dir.path(), &pki, after, &[]);
    server.start();
    server.ready().await;
    let again = request(&server, "GET", CONFIGMAPS, Value::Null).await;
    assert!(
        version(&again) >= version(&listed),
        "resource versions went back"
    );
    let objects = |list: &Value| {
        let items = list["items"].as_array().unwrap().clone();
        let named = items.into_iter().filter(|item| {
            let name = item["metadata"]["name"].as_str().unwrap();
            name.starts_with("one-")
        });
        named.collect::<Vec<Value>>()
    };
    assert_eq!(objects(&again).len(), 20);
    assert_eq!(objects(&again), objects(&listed));
    // A resourceVersion from before the migration is still valid for an update.
    let mut changed = known.clone();
    changed["data"]["n"] = json!("2");
    let written = request(&server, "PUT", &format!("{CONFIGMAPS}/one-7"), changed).await;
    assert!(version(&written) > version(&again));
    // A watch from the list's resourceVersion sees that update.
    let watch = format!(
        "{CONFIGMAPS}?watch=1&timeoutSeconds=1&resourceVersion={}",
        version(&again)
    );
    let response = server.direct.once("GET", &watch, "").await.unwrap();
    let text = String::from_utf8_lossy(&response.body).into_owned();
    assert!(
        text.contains("\"MODIFIED\"") && text.contains("one-7"),
        "{text}"
    );
    server.terminate();
}
