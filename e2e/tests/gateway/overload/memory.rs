//! A writer that would fill the memory of a real apiserver.

#![expect(clippy::indexing_slicing, reason = "tests fail loudly")]

use serde_json::Value;
use sluice_e2e::client::FullResponse;

use super::*;

/// The apiserver is above this limit from its start, so that a few writes use up the allowance.
const POLICY: &str = "\
apiVersion: sluice.io/v1alpha1
kind: OverloadPolicy
metadata: { name: default }
spec:
  cluster: main
  maxWait: 200ms
  apiserverMemory: { limit: 128Mi, mode: enforce }
";

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const EVENTS: &str = "/api/v1/namespaces/default/events";

async fn memory_status(stack: &Stack) -> Value {
    let response = stack.gateway.admin.once("GET", "/admin/v1/overload", "");
    response.await.unwrap().json()["items"][0]["memory"].clone()
}

async fn send(client: &Client, method: &str, path: &str, object: Value) -> FullResponse {
    client.once(method, path, object.to_string()).await.unwrap()
}

/// Changes an object of 200 kB until a change is rejected.
async fn flood(client: &Client) -> FullResponse {
    let object = |round: u32| {
        let annotations = json!({"round": round.to_string(), "padding": "x".repeat(200_000)});
        json!({"metadata": {"name": "large", "annotations": annotations}})
    };
    create(client, ACCOUNTS, object(0)).await;
    let path = format!("{ACCOUNTS}/large");
    for round in 1..300 {
        let response = send(client, "PUT", &path, object(round)).await;
        if response.status != 200 {
            return response;
        }
    }
    panic!("the heavy writer is not held back");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_heavy_writer_is_held_back_while_a_light_one_leases_and_events_pass() {
    let parts = Parts::require(&["kube-apiserver"]);
    let dir = tempfile::tempdir().unwrap();
    let options = StackOptions {
        apiservers: 1,
        rules: Some(POLICY),
        ..StackOptions::default()
    };
    let mut stack = Stack::new(&parts, dir.path(), &options);
    stack.start().await;
    let binding = json!({
        "metadata": {"name": "everyone"},
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "Group", "name": "system:authenticated"}],
    });
    let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    create(&stack.admin(), bindings, binding).await;
    eventually("a reading of the apiserver's memory", LIMIT, || async {
        let status = memory_status(&stack).await;
        let used = status["apiservers"][0]["usedBytes"].as_u64();
        used.ok_or(status.to_string())
    })
    .await;
    let [heavy, light] = ["heavy", "light"]
        .map(|name| stack.client(Some(&stack.pki.authority.issue(name, &[], &[]))));

    let rejected = flood(&heavy).await;
    let message = rejected.json()["message"].to_string();
    assert!(message.contains("about to run out of memory"), "{message}");
    assert!(rejected.status == 429 && rejected.headers.contains_key("retry-after"));

    let named = json!({"metadata": {"name": "small"}});
    let event = json!({"metadata": {"name": "small"}, "involvedObject": {"namespace": "default"}});
    for (client, path, object) in [
        (&light, CONFIG_MAPS, named.clone()),
        (&heavy, LEASES, named),
        (&heavy, EVENTS, event),
    ] {
        let response = send(client, "POST", path, object).await;
        assert_eq!(response.status, 201, "{path}: {}", response.json());
    }
    let status = memory_status(&stack).await;
    assert_eq!(status["heldClients"], json!(["heavy"]), "{status}");
    assert_eq!(status["apiservers"][0]["limitBytes"], 128 << 20);
    assert_eq!(status["rejected"], 1);
}
