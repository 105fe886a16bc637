//! Renewals of node Leases that the gateway writes to the metastore look like an apiserver's.

use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};
use sluice_e2e::lease::{Envelope, Spec};
use sluice_e2e::metrics::Metrics;
use sluice_e2e::process::eventually;

use super::Checks;
use super::cluster::{Caller, Cluster, LIMIT, RESOURCES, User};
use super::wire::{Encoding, Reply};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
const LOCAL: &str = "authorization: { local: true }, nodeLeases: { local: true }";

/// Renews as the kubelet does: it sends the last response with a later time.
struct Kubelet {
    user: User,
    path: String,
    last: Bytes,
}

impl Kubelet {
    async fn start(cluster: &Cluster, name: &str) -> Kubelet {
        let user = format!("system:node:{name}");
        let user = cluster
            .user(&user, &["system:nodes"])
            .await
            .with("user-agent", "kubelet/v1.36.2")
            .with("accept", Encoding::Protobuf.accept());
        let spec = json!({"holderIdentity": name, "leaseDurationSeconds": 40,
            "renewTime": "2026-01-01T00:00:00.000001Z"});
        let lease = json!({"metadata": {"name": name}, "spec": spec}).to_string();
        let creator = user.gateway.with("content-type", "application/json");
        let created = creator.send("POST", LEASES, lease.into()).await;
        assert_eq!(created.status, 201, "{created:?}");
        Kubelet {
            user: user.with("content-type", "application/vnd.kubernetes.protobuf"),
            path: format!("{LEASES}/{name}"),
            last: created.body,
        }
    }

    fn next(&self, edit: fn(&mut Spec)) -> Bytes {
        let mut envelope = Envelope::parse(&self.last);
        envelope.lease.spec.renewed.seconds += 10;
        edit(&mut envelope.lease.spec);
        envelope.to_bytes()
    }

    async fn put(&mut self, caller: &Caller, query: &str, body: Bytes) -> Reply {
        let path = format!("{}{query}", self.path);
        let reply = caller.send("PUT", &path, body).await;
        if reply.status == 200 && !query.contains("dryRun") {
            reply.assert_equals(&self.user.direct.get(&self.path).await);
            self.last = reply.body.clone();
        }
        reply
    }

    async fn renew(&mut self) -> Reply {
        let caller = self.user.gateway.clone();
        let body = self.next(|_| {});
        self.put(&caller, "?timeout=10s", body).await
    }

    /// One renewal a minute is forwarded, and the next is then local again.
    async fn renew_locally(&mut self) -> Reply {
        let mut reply = self.renew().await;
        if !reply.is_cached() {
            tokio::time::sleep(Duration::from_millis(1100)).await;
            reply = self.renew().await;
        }
        assert!(reply.is_cached(), "{reply:?}");
        reply
    }

    async fn await_local(&mut self) {
        let this = tokio::sync::Mutex::new(self);
        eventually("local renewals", LIMIT, || async {
            let mut this = this.lock().await;
            let replies = [this.renew().await, this.renew().await];
            let is_it = |it: &Reply| it.status == 200 && it.is_cached();
            let is_done = replies.iter().all(is_it);
            is_done.then_some(()).ok_or(format!("{replies:?}"))
        })
        .await;
    }
}

pub(super) async fn compare_renewals(checks: &Checks, cluster: &Cluster) {
    let flags = json!([{"nonResourceURLs": ["/flagz"], "verbs": ["get"]}]);
    cluster
        .grant(None, "Group", "system:authenticated", flags)
        .await;
    let policy = format!("metastorePrefix: /registry, {LOCAL}");
    cluster.set_policy(RESOURCES, &policy).await;
    tokio::join!(
        checks.run("renewals", renewals(cluster)),
        checks.run("other updates", other_updates(cluster)),
        checks.run("other writers", other_writers(cluster)),
    );
    checks.run("admission", admission(cluster)).await;
    checks.run("declarations", declarations(cluster)).await;
}

async fn renewals(cluster: &Cluster) {
    let mut kubelet = Kubelet::start(cluster, "plain").await;
    let forwarded = kubelet.renew().await;
    assert!(!forwarded.is_cached(), "{forwarded:?}");
    kubelet.await_local().await;
    let reader = cluster.reader.direct.with("accept", "application/json");
    let managed_time = async || {
        let lease: Value =
            serde_json::from_slice(&reader.get(&format!("{LEASES}/plain")).await.body).unwrap();
        lease["metadata"]["managedFields"][0]["time"].to_string()
    };
    let before = managed_time().await;
    tokio::time::sleep(Duration::from_millis(1100)).await;
    let local = kubelet.renew_locally().await;
    assert_eq!(
        local.header("cache-control"),
        forwarded.header("cache-control")
    );
    assert!(managed_time().await > before);

    // The apiserver's watch cache, which the node controller reads, follows.
    let cached = format!("{}?resourceVersion=0", kubelet.path);
    eventually("the apiserver's cache is current", LIMIT, || async {
        let reply = kubelet.user.direct.get(&cached).await;
        (reply.body == local.body)
            .then_some(())
            .ok_or(format!("{reply:?}"))
    })
    .await;
    let direct = kubelet.user.direct.clone();
    let body = kubelet.next(|_| {});
    assert_eq!(kubelet.put(&direct, "", body).await.status, 200);

    let metrics = Metrics::fetch(&cluster.stack.gateway.admin).await;
    let local: u64 = metrics.value("sluice_cache_lease_renewals_total{", &[r#"result="local""#]);
    assert!(local > 0);
}

async fn other_updates(cluster: &Cluster) {
    let mut kubelet = Kubelet::start(cluster, "edited").await;
    let own = kubelet.user.gateway.clone();
    let other_node = Kubelet::start(cluster, "other").await.user.gateway;
    let no_node = cluster.user("system:node:edited", &[]).await.gateway;
    let no_node = no_node.with("content-type", "application/vnd.kubernetes.protobuf");
    let other_agent = own.with("user-agent", "other");
    let none: fn(&mut Spec) = |_| {};
    for (what, caller, query, edit, status) in [
        ("another node", &other_node, "", none, 403),
        ("no node", &no_node, "", none, 403),
        ("dry run", &own, "?timeout=10s&dryRun=All", none, 200),
        ("bad timeout", &own, "?timeout=soon", none, 400),
        ("signed timeout", &own, "?timeout=+10s", none, 400),
        ("invalid", &own, "", |it| it.duration = Some(-1), 422),
        ("duration", &own, "", |it| it.duration = Some(41), 200),
        ("same time", &own, "", |it| it.renewed.seconds -= 10, 200),
        ("nanoseconds", &own, "", |it| it.renewed.nanos += 1, 200),
    ] {
        kubelet.await_local().await;
        let reply = kubelet.put(caller, query, kubelet.next(edit)).await;
        let result = (reply.status, reply.is_cached());
        assert_eq!(result, (status, false), "{what}: {reply:?}");
    }
    // An update that changes nothing does not show what a renewal by another manager does.
    let unchanged = kubelet.last.clone();
    assert_eq!(kubelet.put(&other_agent, "", unchanged).await.status, 200);
    let reply = kubelet.put(&other_agent, "", kubelet.next(none)).await;
    assert_eq!((reply.status, reply.is_cached()), (200, false));
    kubelet.await_local().await;
    let labeled = json!({"metadata": {"labels": {"second": "manager"}}}).to_string();
    let patcher = other_agent.with("content-type", "application/merge-patch+json");
    let patched = patcher.send("PATCH", &kubelet.path, labeled.into()).await;
    assert_eq!(patched.status, 200, "{patched:?}");
    kubelet.last = patched.body;
    for _ in 0..3 {
        let reply = kubelet.renew().await;
        assert_eq!((reply.status, reply.is_cached()), (200, false));
    }
}

async fn other_writers(cluster: &Cluster) {
    let mut kubelet = Kubelet::start(cluster, "raced").await;
    let gateway = kubelet.user.gateway.clone();
    let direct = kubelet.user.direct.clone();
    for (round, rival) in [&gateway, &direct].repeat(5).into_iter().enumerate() {
        kubelet.await_local().await;
        let (ours, theirs) = tokio::join!(
            gateway.send("PUT", &kubelet.path, kubelet.next(|_| {})),
            rival.send(
                "PUT",
                &kubelet.path,
                kubelet.next(|it| it.renewed.seconds += 1)
            ),
        );
        let mut replies = [ours, theirs];
        replies.sort_by_key(|it| it.status);
        assert_eq!(
            replies.each_ref().map(|it| it.status),
            [200, 409],
            "{round}"
        );
        replies[0].assert_equals(&direct.get(&kubelet.path).await);
        kubelet.last = replies[0].body.clone();
    }
    kubelet.await_local().await;
    cluster.delete(&kubelet.path).await;
    let body = kubelet.next(|_| {});
    let ours = gateway.send("PUT", &kubelet.path, body.clone()).await;
    ours.assert_equals(&direct.send("PUT", &kubelet.path, body).await);
}

async fn admission(cluster: &Cluster) {
    let mut kubelet = Kubelet::start(cluster, "admitted").await;
    register_guards(cluster).await;
    for (resource, operation, group, matched) in [
        ("validatingwebhookconfigurations", "UPDATE", "*", "leases"),
        ("mutatingwebhookconfigurations", "*", "*", "*/*"),
        (
            "validatingadmissionpolicies",
            "*",
            "coordination.k8s.io",
            "*",
        ),
        ("mutatingadmissionpolicies", "UPDATE", "*", "leases/*"),
    ] {
        let rule = |operation: &str, group: &str, resource: &str| {
            json!({"operations": [operation], "apiGroups": [group],
                "apiVersions": ["*"], "resources": [resource]})
        };
        let mut rules = vec![
            rule("CREATE", group, matched),
            rule(operation, "apps", matched),
            rule(operation, group, "widgets"),
        ];
        let path = format!("{ADMISSION}/{resource}");
        let harmless = configuration(resource, "harmless", &rules);
        cluster.write("POST", &path, &harmless).await;
        tokio::time::sleep(Duration::from_millis(1100)).await;
        kubelet.await_local().await;

        rules.push(rule(operation, group, matched));
        let matching = configuration(resource, "matching", &rules);
        cluster.write("POST", &path, &matching).await;
        // The gateway uses a result for one second.
        tokio::time::sleep(Duration::from_millis(1100)).await;
        for _ in 0..3 {
            let reply = kubelet.renew().await;
            assert!(!reply.is_cached(), "{resource}: {reply:?}");
        }
        cluster.delete(&format!("{path}/matching")).await;
    }
}

/// Their webhook has a wildcard rule, and a condition that leaves Leases out.
async fn register_guards(cluster: &Cluster) {
    let stack = &cluster.stack;
    let guards = "apiVersion: sluice.io/v1alpha1\nkind: Guards\nmetadata: { name: g }\n\
        spec: { cluster: main, guards: [{ name: roots, cascadingDelete: {} }] }\n";
    cluster.set_rules("guards.yaml", guards).await;
    let config = stack.dir.join("with-webhook.yaml");
    let pki = &stack.pki;
    let running = stack.dir.join("sluice.yaml");
    let tls = json!({"certFile": pki.admin.cert, "keyFile": pki.admin.key, "clientCAFile": pki.authority.ca});
    let webhook = json!({"address": "127.0.0.1:1", "tls": tls});
    let text = std::fs::read_to_string(running).unwrap();
    std::fs::write(&config, format!("{text}guardWebhook: {webhook}\n")).unwrap();
    let printed = sluice_e2e::sluice::run(&[
        "guard",
        "webhook",
        "main",
        "--config",
        config.to_str().unwrap(),
        "--url",
        "https://127.0.0.1:1",
        "--output=json",
        "--ca-file",
        stack.pki.authority.ca.to_str().unwrap(),
    ]);
    assert!(printed.status.success(), "{printed:?}");
    let registration: Value = serde_json::from_slice(&printed.stdout).unwrap();
    assert!(
        registration.to_string().contains(r#""resources":["*"]"#),
        "{registration}"
    );
    let path = format!("{ADMISSION}/validatingwebhookconfigurations");
    cluster.write("POST", &path, &registration).await;
}

/// A configuration without effect: no object has the webhook's label, and a policy has no binding.
fn configuration(resource: &str, name: &str, rules: &[Value]) -> Value {
    let metadata = json!({"name": name});
    let constraints = json!({"resourceRules": rules});
    match resource {
        "validatingadmissionpolicies" => json!({"metadata": metadata, "spec": {
            "matchConstraints": constraints, "validations": [{"expression": "true"}]}}),
        "mutatingadmissionpolicies" => json!({"metadata": metadata, "spec": {
            "matchConstraints": constraints, "reinvocationPolicy": "Never",
            "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": "[JSONPatch{op: 'test', path: '/kind', value: 'x'}]"}}]}}),
        _ => json!({"metadata": metadata, "webhooks": [{
            "name": "check.example.com", "rules": rules, "sideEffects": "None",
            "admissionReviewVersions": ["v1"], "objectSelector": {"matchLabels": {"never": "set"}},
            "clientConfig": {"url": "https://127.0.0.1:1"}}]}),
    }
}

async fn declarations(cluster: &Cluster) {
    let mut kubelet = Kubelet::start(cluster, "declared").await;
    for policy in [
        "metastorePrefix: /registry, authorization: { local: true }".to_owned(),
        format!("metastorePrefix: /elsewhere, {LOCAL}"),
    ] {
        let working = format!("metastorePrefix: /registry, {LOCAL}");
        cluster.set_policy(RESOURCES, &working).await;
        kubelet.await_local().await;
        cluster.set_policy(RESOURCES, &policy).await;
        for _ in 0..3 {
            let reply = kubelet.renew().await;
            assert_eq!((reply.status, reply.is_cached()), (200, false), "{policy}");
        }
    }
}
