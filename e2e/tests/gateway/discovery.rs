//! A gateway that is told by real kube-apiservers which they are: each writes itself into the slice
//! `kubernetes` when it starts, and out of it when it ends.
//!
//! No EndpointSlice may name a loopback address, so these name addresses that nobody has, and the
//! written one serves: what is shown is how soon the gateway knows. A slice has one port for all, so
//! the second apiserver has the first one's, on another address.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

use std::time::{Duration, Instant};

use serde_json::json;
use sluice_e2e::client::Client;
use sluice_e2e::parts::Parts;
use sluice_e2e::process::eventually;
use sluice_e2e::stack::{GATEWAY, Stack, StackOptions};

const LIMIT: Duration = Duration::from_secs(60);
const SLICE: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";
const ADDRESSES: [&str; 2] = ["198.51.100.1", "198.51.100.2"];

#[tokio::test(flavor = "multi_thread")]
async fn apiservers_that_come_and_go_are_known_within_a_second() {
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
    told(&stack, &ADDRESSES[..1]).await;
    let rules = stack.rules.join("cluster.yaml");
    let text = std::fs::read_to_string(&rules).unwrap();
    // Asked for, changes would be an hour late.
    let discover = |interval| {
        let discovery = format!("  discovery:\n    kubernetes: {{ interval: {interval} }}\n");
        std::fs::write(&rules, format!("{text}{discovery}")).unwrap();
    };
    let direct = &stack.apiservers[0].direct;
    bind(direct).await;
    grant(direct, &["get"]).await;
    discover("59m");
    knows(&stack, &ADDRESSES[..1], LIMIT).await;
    logged(&stack, r#"lacks the verb \"list\""#).await;
    grant(direct, &["get", "list"]).await;
    discover("58m");
    logged(&stack, r#"lacks the verb \"watch\""#).await;
    grant(direct, &["get", "list", "watch"]).await;
    discover("1h");
    watching(&stack).await;

    stack.apiservers[1].start();
    told(&stack, &ADDRESSES).await;
    knows(&stack, &ADDRESSES, Duration::from_secs(1)).await;

    let process = stack.apiservers[1].process().unwrap();
    process.signal(rustix::process::Signal::TERM);
    told(&stack, &ADDRESSES[..1]).await;
    knows(&stack, &ADDRESSES[..1], Duration::from_secs(1)).await;

    // Nobody to ask is no reason to know nobody.
    stack.apiservers[1].kill();
    stack.apiservers[0].kill();
    let admin = &stack.gateway.admin;
    eventually("the gateway to know of the outage", LIMIT, || async {
        match admin.once("GET", "/readyz", "").await {
            Ok(answer) if answer.status != 200 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    knows(&stack, &ADDRESSES[..1], Duration::from_secs(1)).await;
}

const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";

/// Gives the gateway's user the role, as yet without rules.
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
        let made = direct.once("POST", path, object.to_string()).await;
        assert_eq!(made.unwrap().status, 201);
    }
}

/// Gives the role of `docs/load-balancing.md` these verbs, and waits until they hold.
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
    let made = direct.once("PUT", &path, role.to_string()).await;
    assert_eq!(made.unwrap().status, 200);
    let review = json!({
        "apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
        "spec": {"user": GATEWAY, "resourceAttributes": {
            "group": "discovery.k8s.io", "resource": "endpointslices", "name": "kubernetes",
            "namespace": "default", "verb": verbs.last(),
        }},
    });
    let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    eventually("the right", LIMIT, || async {
        let answer = direct.once("POST", path, review.to_string()).await;
        let answer = answer.map_err(|e| e.to_string())?.json();
        match answer["status"]["allowed"] == true {
            true => Ok(()),
            false => Err(answer.to_string()),
        }
    })
    .await;
}

/// Waits until the gateway's log says this.
async fn logged(stack: &Stack, text: &str) {
    let log = stack.dir.join("sluice.log");
    eventually(text, LIMIT, || async {
        let said = std::fs::read_to_string(&log).unwrap_or_default();
        said.contains(text).then_some(()).ok_or(said)
    })
    .await;
}

/// Waits until the slice has these.
async fn told(stack: &Stack, addresses: &[&str]) {
    let direct = &stack.apiservers[0].direct;
    eventually("the slice", LIMIT, || async {
        let answer = direct.once("GET", SLICE, "").await;
        let slice = answer.map_err(|e| e.to_string())?.json();
        let endpoints = slice["endpoints"].as_array().cloned().unwrap_or_default();
        let mut there: Vec<&str> = endpoints
            .iter()
            .filter_map(|it| it["addresses"][0].as_str())
            .collect();
        there.sort_unstable();
        match there == addresses {
            true => Ok(()),
            false => Err(slice.to_string()),
        }
    })
    .await;
}

/// Waits until the gateway has these and no other of their kind.
async fn knows(stack: &Stack, addresses: &[&str], limit: Duration) {
    let began = Instant::now();
    loop {
        let urls = endpoints(stack).await;
        let found: Vec<&str> = urls
            .iter()
            .filter_map(|(url, _)| url.strip_prefix("https://198.51"))
            .collect();
        let expected: Vec<String> = addresses
            .iter()
            .map(|it| {
                let port = stack.apiservers[0].port;
                format!("{}:{port}", it.strip_prefix("198.51").unwrap())
            })
            .collect();
        if found == expected {
            println!("known {:?} after the slice said so", began.elapsed());
            return;
        }
        assert!(began.elapsed() < limit, "{urls:?}");
    }
}

/// Waits until the gateway holds its watch, which is the only long one here.
async fn watching(stack: &Stack) {
    eventually("the watch", LIMIT, || async {
        let all = endpoints(stack).await;
        match all.iter().any(|(_, long)| *long > 0) {
            true => Ok(()),
            false => Err(format!("{all:?}")),
        }
    })
    .await;
}

async fn endpoints(stack: &Stack) -> Vec<(String, u64)> {
    let admin = &stack.gateway.admin;
    let answer = admin.once("GET", "/admin/v1/endpoints", "").await.unwrap();
    let all = answer.json()["items"].as_array().cloned().unwrap();
    let one = |it: &serde_json::Value| {
        let url = it["endpoint"].as_str().unwrap().to_owned();
        (url, it["longRunning"].as_u64().unwrap())
    };
    all.iter().map(one).collect()
}
