//! Services, which an apiserver changes as it reads them.

use serde_json::json;

use super::cluster::{Cluster, RESOURCES};
use super::wire::Encoding;

/// The event of a change to `ExternalName` has a field that gets and lists lack.
pub(super) async fn external_name(cluster: &Cluster) {
    let services = "/api/v1/namespaces/b/services";
    cluster
        .grant_gateway("", "services", &["list", "watch"])
        .await;
    cluster
        .set_policy(&format!("{RESOURCES}, services"), "")
        .await;
    let users = [Encoding::Json, Encoding::Protobuf]
        .map(|encoding| cluster.reader.with("accept", encoding.accept()));
    for user in &users {
        user.gateway
            .cached(&format!("{services}?resourceVersion=0"))
            .await;
    }
    for name in ["external", "internal"] {
        // The selector is a decoy for a reader that searches the text.
        let selector =
            json!({"app": "db", "internalTrafficPolicy": "Cluster", "type": "ExternalName"});
        let spec = json!({"ports": [{"port": 5432}], "selector": selector});
        let service = json!({"metadata": {"name": name}, "spec": spec});
        cluster.write("POST", services, &service).await;
    }
    let patch = json!({"spec": {"type": "ExternalName", "externalName": "localhost"}});
    let version = cluster
        .write("PATCH", &format!("{services}/external"), &patch)
        .await;
    let path = format!("{services}?resourceVersion={version}&resourceVersionMatch=Exact");
    for user in &users {
        let cached = user.gateway.cached(&path).await;
        cached.assert_equals(&user.direct.get(&path).await);
    }
}
