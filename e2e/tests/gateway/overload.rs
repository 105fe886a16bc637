//! Overload protection and rules for expensive lists, in front of a real kube-apiserver.

#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

mod memory;
mod shared_object;
mod watches;
mod webhooks;

use std::time::Duration;

use serde_json::json;
use sluice_e2e::client::Client;
use sluice_e2e::parts::Parts;
use sluice_e2e::process::eventually;
use sluice_e2e::stack::{Stack, StackOptions};
use tokio::task::JoinSet;

/// Only reached when something does not happen.
const LIMIT: Duration = Duration::from_secs(120);

const EXAMPLE: &str = include_str!("../../../config/examples/front/optional/expensive-lists.yaml");

/// No machine serves the flood's 400 MB within this `maxWait`.
const POLICY: &str = "\
apiVersion: sluice.io/v1alpha1
kind: OverloadPolicy
metadata: { name: default }
spec:
  cluster: main
  maxWait: 200ms
  clientBreakers: { factor: 2, after: 2s, openFor: 2s, rampOver: 1s }
";

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

async fn create(client: &Client, path: &str, object: serde_json::Value) {
    eventually(path, LIMIT, || async {
        let response = client.once("POST", path, object.to_string()).await.unwrap();
        let is_created = response.status == 201;
        is_created
            .then_some(())
            .ok_or(format!("{:?}", response.json()))
    })
    .await;
}

async fn audited(stack: &Stack, words: &[&str]) {
    eventually("an audit event", LIMIT, || async {
        let log = std::fs::read_to_string(&stack.audit).unwrap();
        let is_found = log
            .lines()
            .any(|line| words.iter().all(|word| line.contains(word)));
        is_found
            .then_some(())
            .ok_or(format!("no line has {words:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flood_is_shed_tripped_and_released_while_others_are_served() {
    let parts = Parts::require(&["kube-apiserver"]);
    let dir = tempfile::tempdir().unwrap();
    let options = StackOptions {
        apiservers: 1,
        rules: Some(&format!("{POLICY}---\n{EXAMPLE}")),
        ..StackOptions::default()
    };
    let mut stack = Stack::new(&parts, dir.path(), &options);
    stack.start().await;
    eventually("the apiserver's version in the status", LIMIT, || async {
        let status = stack.gateway.admin.once("GET", "/admin/v1/status", "");
        let status = status.await.unwrap().json().to_string();
        let has_version = status.contains("1 of 1 ready, version v1.");
        has_version.then_some(()).ok_or(status)
    })
    .await;
    let admin = stack.admin();
    let client = |name: &str, groups: &[&str]| {
        stack.client(Some(&stack.pki.authority.issue(name, groups, &[])))
    };
    let binding = json!({
        "metadata": {"name": "everyone"},
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "Group", "name": "system:authenticated"}],
    });
    create(
        &admin,
        "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
        binding,
    )
    .await;
    for n in 0..12 {
        let object =
            json!({"metadata": {"name": format!("large-{n}")}, "data": {"a": "x".repeat(900_000)}});
        create(&admin, CONFIG_MAPS, object).await;
    }
    let node = client("system:node:a", &["system:nodes"]);
    create(&node, LEASES, json!({"metadata": {"name": "a"}})).await;

    let account = client("system:serviceaccount:a:b", &["system:serviceaccounts"]);
    let refused = account.once("GET", "/api/v1/pods", "").await.unwrap();
    assert_eq!(refused.status, 403);
    assert!(String::from_utf8_lossy(&refused.body).contains("add resourceVersion=0"));
    let advised = account
        .once("GET", "/api/v1/pods?resourceVersion=0", "")
        .await;
    assert_eq!(advised.unwrap().status, 200);

    let flooder = client("flooder", &[]);
    let mut flood = JoinSet::new();
    for _ in 0..40 {
        let connection = flooder.http2().await.unwrap();
        flood.spawn(async move {
            let list = format!("{CONFIG_MAPS}?resourceVersion=0");
            let mut served = 0;
            let mut shed = 0;
            loop {
                let response = connection.send("GET", &list, "").await.unwrap();
                if response.status == 200 {
                    served += 1;
                    continue;
                }
                assert!(response.status == 429 && response.headers.contains_key("retry-after"));
                if String::from_utf8_lossy(&response.body).contains("times its fair share") {
                    return (served, shed);
                }
                assert!(String::from_utf8_lossy(&response.body).contains("(wait reason: "));
                shed += 1;
            }
        });
    }
    let node = node.http2().await.unwrap();
    let bystander = client("bystander", &[]).http2().await.unwrap();
    let mut outcomes = Vec::new();
    let probing = async {
        while !flood.is_empty() {
            let renewed = node
                .send("PATCH", &format!("{LEASES}/a"), "{}")
                .await
                .unwrap();
            let read = bystander
                .send("GET", "/api/v1/namespaces/default", "")
                .await
                .unwrap();
            for response in [renewed, read] {
                assert_eq!(response.status, 200, "{:?}", response.body);
            }
            outcomes.extend(std::iter::from_fn(|| flood.try_join_next()).map(Result::unwrap));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(LIMIT, probing).await.unwrap();
    assert!(outcomes.iter().any(|it| it.0 > 0) && outcomes.iter().any(|it| it.1 > 0));
    each_rejection_has_a_reason(&stack).await;

    audited(&stack, &["flooder", "overload/default", "429"]).await;
    audited(&stack, &["breaker.trip", "client/flooder", "system:sluice"]).await;
    audited(&stack, &["breaker.ramp", "client/flooder", "system:sluice"]).await;
    eventually("the release", LIMIT, || async {
        let status = flooder.once("GET", CONFIG_MAPS, "").await.unwrap().status;
        status.is_success().then_some(()).ok_or(status.to_string())
    })
    .await;
    let status = stack
        .gateway
        .admin
        .once("GET", "/admin/v1/overload", "")
        .await
        .unwrap()
        .json();
    assert_eq!(status.pointer("/items/0/overloaded").unwrap(), false);
    assert_eq!(status.pointer("/items/0/lanes/0/rejected").unwrap(), 0);

    let user = client("bystander", &[]);
    // For the restart below. Nothing is shed from here on, however slow the machine is.
    let patient = POLICY
        .replace("200ms", "60s")
        .replace("clientBreakers", "# clientBreakers");
    std::fs::write(stack.rules.join("limits.yaml"), patient).unwrap();
    aggregated_apis_take_no_seats(&mut stack, &user).await;
    watches::plain_watches_get_a_bookmark_that_no_client_sees(&user).await;
    shared_object::only_real_changes_take_turns(&stack, &user).await;
    webhooks::creates_that_wait_for_admission_give_their_seats_back(&stack).await;
    webhooks::lists_that_wait_for_conversion_give_their_seats_back(&stack).await;
    webhooks::the_status_names_a_webhook_that_fails_every_create(&stack).await;
}

/// The flood's lists wait at their gate until one has ended, and then for seats.
async fn each_rejection_has_a_reason(stack: &Stack) {
    let rejected = r#"sluice_overload_rejected_total{cluster="main",lane="workload"}"#;
    let rejected = stack.gateway.metric(rejected).await;
    let mut explained = 0.0;
    for reason in ["limit", "unknown-size", "slow-reader", "hung-lists"] {
        let labels = format!(r#"cluster="main",reason="{reason}",result="rejected""#);
        let series = format!("sluice_overload_waits_total{{{labels}}}");
        let count = stack.gateway.metric(&series).await;
        if count > 0.0 {
            let annotation = format!(r#""sluice.io/wait-reason":"{reason}""#);
            audited(stack, &["flooder", r#""code":429"#, &annotation]).await;
        }
        explained += count;
    }
    assert!(
        rejected > 0.0 && explained >= rejected,
        "{explained} of {rejected}"
    );
    audited(
        stack,
        &["flooder", r#""code":200"#, "sluice.io/wait-reason"],
    )
    .await;
}

async fn aggregated_apis_take_no_seats(stack: &mut Stack, user: &Client) {
    let service = json!({"namespace": "default", "name": "absent"});
    let api = json!({
        "metadata": {"name": "v1.example.com"},
        "spec": {"group": "example.com", "version": "v1", "service": service,
            "groupPriorityMinimum": 100, "versionPriority": 100, "insecureSkipTLSVerify": true},
    });
    create(user, "/apis/apiregistration.k8s.io/v1/apiservices", api).await;
    // A start lists the APIServices at once.
    stack.gateway.kill();
    stack.gateway.start();
    stack.gateway.ready().await;
    let admin = &stack.gateway.admin;
    let admitted = || async {
        let status = admin.once("GET", "/admin/v1/overload", "").await.unwrap();
        let count = status.json().pointer("/items/0/lanes/2/admitted").cloned();
        count.unwrap().as_u64().unwrap()
    };
    for (path, counted) in [
        ("/apis/example.com/v1/reports", 0),
        ("/apis/apps/v1/deployments", 1),
    ] {
        eventually(path, LIMIT, || async {
            let before = admitted().await;
            user.once("GET", path, "").await.unwrap();
            let added = admitted().await - before;
            (added == counted)
                .then_some(())
                .ok_or(format!("{added} admitted"))
        })
        .await;
    }
}
