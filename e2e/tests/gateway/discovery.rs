//! Endpoint discovery from real kube-apiservers. Each adds itself to the `kubernetes` EndpointSlice
//! at startup, and removes itself at shutdown.
//!
//! An EndpointSlice cannot contain loopback addresses, so the apiservers advertise unreachable ones
//! and the static endpoint serves the requests. The test checks that the gateway learns of a
//! change. A slice has one port, so the second apiserver binds the same port on another address.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

use std::time::{Duration, Instant};

use serde_json::json;
use sluice_e2e::client::Client;
use sluice_e2e::namespace::in_namespace;
use sluice_e2e::parts::Parts;
use sluice_e2e::process::eventually;
use sluice_e2e::stack::{GATEWAY, Stack, StackOptions};
use sluice_e2e::threshold::at_most;

const LIMIT: Duration = Duration::from_secs(60);
const SLICE: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";
/// The test's network namespace has no route to these.
const ADDRESSES: [&str; 2] = ["192.0.2.1", "192.0.2.2"];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a network namespace"]
async fn added_and_removed_apiservers_are_discovered_by_a_watch() {
    if !in_namespace() {
        return;
    }
    let parts = Parts::require(&["kube-apiserver"]);
    let dir = tempfile::tempdir().unwrap();
    let options = StackOptions {
        groups: &[],
        apiserver_flags: &["--endpoint-reconciler-type=lease"],
        ..StackOptions::default()
    };
    let mut stack = Stack::new(&parts, dir.path(), &options);
    for (apiserver, address) in stack.apiservers.iter_mut().zip(ADDRESSES) {
        apiserver.add_flag(&format!("--advertise-address={address}"));
    }
    let port = stack.apiservers[0].port;
    for flag in ["--bind-address=127.0.0.2", &format!("--secure-port={port}")] {
        stack.apiservers[1].add_flag(flag);
    }
    stack.gateway.start();
    stack.gateway.live().await;
    stack.apiservers[0].start();
    stack.apiservers[0].ready().await;
    stack.gateway.ready().await;
    wait_for_slice(&stack, &ADDRESSES[..1]).await;
    let rules = stack.rules.join("cluster.yaml");
    let text = std::fs::read_to_string(&rules).unwrap();
    // The polling intervals are about an hour, so only a watch can deliver a change in time.
    let discover = |interval| {
        let discovery = format!("  discovery:\n    kubernetes: {{ interval: {interval} }}\n");
        std::fs::write(&rules, format!("{text}{discovery}")).unwrap();
    };
    let direct = &stack.apiservers[0].direct;
    bind(direct).await;
    grant(direct, &["get"]).await;
    discover("59m");
    wait_for_discovery(&stack, &ADDRESSES[..1]).await;
    wait_for_log(&stack, r#"lacks the verb \"list\""#).await;
    grant(direct, &["get", "list"]).await;
    discover("58m");
    wait_for_log(&stack, r#"lacks the verb \"watch\""#).await;
    grant(direct, &["get", "list", "watch"]).await;
    discover("1h");
    wait_for_watch(&stack).await;

    stack.apiservers[1].start();
    wait_for_slice(&stack, &ADDRESSES).await;
    let took = wait_for_discovery(&stack, &ADDRESSES).await;
    at_most("finding an apiserver", took, Duration::from_secs(1));

    let process = stack.apiservers[1].process().unwrap();
    process.signal(rustix::process::Signal::TERM);
    wait_for_slice(&stack, &ADDRESSES[..1]).await;
    let took = wait_for_discovery(&stack, &ADDRESSES[..1]).await;
    at_most("dropping an apiserver", took, Duration::from_secs(1));

    // The gateway keeps the last known endpoints while no apiserver is reachable.
    stack.apiservers[1].kill();
    stack.apiservers[0].kill();
    let admin = &stack.gateway.admin;
    eventually("the gateway to detect the outage", LIMIT, || async {
        match admin.once("GET", "/readyz", "").await {
            Ok(answer) if answer.status != 200 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    wait_for_discovery(&stack, &ADDRESSES[..1]).await;
}

const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";

/// Binds the gateway's user to a role that has no rules yet.
async fn bind(direct: &Client) {
    let role = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role",
        "metadata": {"name": "sluice-discovery"},
    });
    let binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding",
        "metadata": {"name": "sluice-discovery"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "sluice-discovery"},
        "subjects": [{"kind": "User", "apiGroup": "rbac.authorization.k8s.io", "name": GATEWAY}],
    });
    for (path, object) in [(ROLES, role), (BINDINGS, binding)] {
        let created = direct.once("POST", path, object.to_string()).await;
        assert_eq!(created.unwrap().status, 201);
    }
}

/// Gives these verbs to the role from `docs/load-balancing.md`, and waits until they apply.
async fn grant(direct: &Client, verbs: &[&str]) {
    let role = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role",
        "metadata": {"name": "sluice-discovery"},
        "rules": [{
            "apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"],
            "resourceNames": ["kubernetes"], "verbs": verbs,
        }],
    });
    let path = format!("{ROLES}/sluice-discovery");
    let created = direct.once("PUT", &path, role.to_string()).await;
    assert_eq!(created.unwrap().status, 200);
    let review = json!({
        "apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
        "spec": {"user": GATEWAY, "resourceAttributes": {
            "group": "discovery.k8s.io", "resource": "endpointslices", "name": "kubernetes",
            "namespace": "default", "verb": verbs.last(),
        }},
    });
    let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    eventually("the permission to apply", LIMIT, || async {
        let response = direct.once("POST", path, review.to_string()).await;
        let response = response.map_err(|e| e.to_string())?.json();
        if response["status"]["allowed"] == true {
            Ok(())
        } else {
            Err(response.to_string())
        }
    })
    .await;
}

/// Waits until the gateway's log contains `text`.
async fn wait_for_log(stack: &Stack, text: &str) {
    let log = stack.dir.join("sluice.log");
    eventually(text, LIMIT, || async {
        let output = std::fs::read_to_string(&log).unwrap_or_default();
        output.contains(text).then_some(()).ok_or(output)
    })
    .await;
}

/// Waits until the EndpointSlice has exactly these addresses.
async fn wait_for_slice(stack: &Stack, addresses: &[&str]) {
    let direct = &stack.apiservers[0].direct;
    eventually("the slice", LIMIT, || async {
        let response = direct.once("GET", SLICE, "").await;
        let slice = response.map_err(|e| e.to_string())?.json();
        let endpoints = slice["endpoints"].as_array().cloned().unwrap_or_default();
        let mut listed: Vec<&str> = endpoints
            .iter()
            .filter_map(|it| it["addresses"][0].as_str())
            .collect();
        listed.sort_unstable();
        if listed == addresses {
            Ok(())
        } else {
            Err(slice.to_string())
        }
    })
    .await;
}

/// Waits until the gateway has discovered exactly these addresses, and returns how long it took.
async fn wait_for_discovery(stack: &Stack, addresses: &[&str]) -> Duration {
    let started = Instant::now();
    loop {
        let urls = endpoints(stack).await;
        let found: Vec<&str> = urls
            .iter()
            .filter_map(|(url, _)| url.strip_prefix("https://192.0.2"))
            .collect();
        let expected: Vec<String> = addresses
            .iter()
            .map(|address| {
                let port = stack.apiservers[0].port;
                format!("{}:{port}", address.strip_prefix("192.0.2").unwrap())
            })
            .collect();
        if found == expected {
            return started.elapsed();
        }
        assert!(started.elapsed() < LIMIT, "{urls:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Waits until the gateway's watch is open. It is the only long-running request here.
async fn wait_for_watch(stack: &Stack) {
    eventually("the watch", LIMIT, || async {
        let all = endpoints(stack).await;
        if all.iter().any(|(_, long)| *long > 0) {
            Ok(())
        } else {
            Err(format!("{all:?}"))
        }
    })
    .await;
}

async fn endpoints(stack: &Stack) -> Vec<(String, u64)> {
    let admin = &stack.gateway.admin;
    let response = admin.once("GET", "/admin/v1/endpoints", "").await.unwrap();
    let all = response.json()["items"].as_array().cloned().unwrap();
    let one = |endpoint: &serde_json::Value| {
        let url = endpoint["endpoint"].as_str().unwrap().to_owned();
        (url, endpoint["longRunning"].as_u64().unwrap())
    };
    all.iter().map(one).collect()
}
