//! Random reads under random roles and bindings, through the gateway and directly.

use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use serde_json::{Value, json};
use sluice_e2e::robust::rng::SeededRng;

use super::super::authorization::{PODS_OF_A, pod_rules};
use super::super::cluster::{Cluster, RBAC, User};
use super::{REVOKED_WITHIN, await_local, count, status};

pub(super) const POLICY_RESOURCES: &str = "pods, nodes, configmaps, services, endpoints, namespaces, \
    leases.coordination.k8s.io, csinodes.storage.k8s.io, csidrivers.storage.k8s.io, \
    runtimeclasses.node.k8s.io, certificatesigningrequests.certificates.k8s.io, \
    endpointslices.discovery.k8s.io, resourceslices.resource.k8s.io, \
    podcertificaterequests.certificates.k8s.io";

/// Group, plural, and whether it is namespaced.
const RESOURCES: [(&str, &str, bool); 13] = [
    ("", "pods", true),
    ("", "nodes", false),
    ("", "configmaps", true),
    ("", "services", true),
    ("", "endpoints", true),
    ("", "namespaces", false),
    ("coordination.k8s.io", "leases", true),
    ("storage.k8s.io", "csinodes", false),
    ("storage.k8s.io", "csidrivers", false),
    ("node.k8s.io", "runtimeclasses", false),
    ("certificates.k8s.io", "certificatesigningrequests", false),
    ("discovery.k8s.io", "endpointslices", true),
    ("resource.k8s.io", "resourceslices", false),
];
const NAMESPACES: [&str; 3] = ["a", "b", "kube-node-lease"];
const NAMES: [&str; 4] = ["n0", "n1", "a", "b"];
const GROUPS: [&str; 3] = ["red", "blue", "system:nodes"];
const USERS: [(&str, &[&str]); 11] = [
    ("ann", &[]),
    ("ben", &["red"]),
    ("red", &["blue"]),
    ("root", &["system:masters"]),
    ("system:serviceaccount:a:bot", &[]),
    ("system:serviceaccount:b:bot", &["red"]),
    ("system:node:n0", &["system:nodes"]),
    ("system:node:n1", &["system:nodes", "blue"]),
    // These are not nodes, or have no name.
    ("system:node:n0", &[]),
    ("n0", &["system:nodes"]),
    ("system:node:", &["system:nodes"]),
];
const NODE_SELECTORS: [&str; 8] = [
    "spec.nodeName%3Dn0",
    "spec.nodeName%3D%3Dn1",
    "spec.nodeName!%3Dn0",
    "spec.nodeName%3D",
    "spec.nodeName%3Dn00",
    "spec.nodeName%3Dn1%2Cspec.nodeName%3Dn0",
    "metadata.name%3Dn0%2Cspec.nodeName!%3Dn1",
    "metadata.name!%3Dn0%2Cspec.nodeName%3Dn0",
];
const ROLES: u64 = 4;
const BINDINGS: u64 = 4;
const READS: usize = 700;

pub(super) fn pick<T: Copy>(rng: &mut SeededRng, of: &[T]) -> T {
    *rng.pick(of).unwrap()
}

fn some<T>(rng: &mut SeededRng, most: u64, mut make: impl FnMut(&mut SeededRng) -> T) -> Vec<T> {
    (0..=rng.below(most)).map(|_| make(rng)).collect()
}

fn collection(group: &str, plural: &str, namespace: &str) -> String {
    let root = match group {
        "" => "/api/v1".to_owned(),
        group => format!("/apis/{group}/v1"),
    };
    match namespace {
        "" => format!("{root}/{plural}"),
        namespace => format!("{root}/namespaces/{namespace}/{plural}"),
    }
}

fn random_path(rng: &mut SeededRng) -> String {
    // Pods and nodes have the most rules.
    let among = pick(rng, &[2, RESOURCES.len(), RESOURCES.len()]);
    let (group, plural, is_namespaced) = pick(rng, &RESOURCES[..among]);
    let is_get = rng.chance(30);
    let has_namespace = is_namespaced && (is_get || rng.chance(70));
    let namespace = if has_namespace {
        pick(rng, &NAMESPACES)
    } else {
        ""
    };
    let path = collection(group, plural, namespace);
    let name = pick(rng, &NAMES);
    if is_get {
        return format!("{path}/{name}?resourceVersion=0");
    }
    let fields = match rng.below(6) {
        0..4 if ["pods", "resourceslices"].contains(&plural) => {
            pick(rng, &NODE_SELECTORS).to_owned()
        }
        0 | 1 | 4 => format!(
            "metadata.name{}{name}",
            pick(rng, &["%3D", "%3D%3D", "!%3D"])
        ),
        2 if is_namespaced => "metadata.namespace%3Da".to_owned(),
        _ => String::new(),
    };
    let labels = pick(rng, &["", "", "app", "spec.nodeName%3Dn0"]);
    let watch = if rng.chance(30) {
        "&watch=1&timeoutSeconds=1"
    } else {
        ""
    };
    format!("{path}?resourceVersion=0&fieldSelector={fields}&labelSelector={labels}{watch}")
}

fn random_rule(rng: &mut SeededRng) -> Value {
    let resources = some(rng, 4, |rng| pick(rng, &RESOURCES));
    let mut groups: Vec<_> = resources.iter().map(|it| it.0).collect();
    let mut plurals: Vec<_> = resources.iter().map(|it| it.1).collect();
    groups[0] = pick(rng, &[groups[0], groups[0], "*", "apps"]);
    plurals[0] = pick(
        rng,
        &[
            plurals[0], "pods", "*", "pods/*", "*/status", "pods/log", "Pods",
        ],
    );
    let verbs = some(rng, 3, |rng| {
        pick(rng, &["get", "list", "watch", "*", "create", "LIST"])
    });
    let mut names = some(rng, 2, |rng| pick(rng, &["n0", "n1", "a", "*", ""]));
    if rng.chance(70) {
        names.clear();
    }
    json!({"apiGroups": groups, "resources": plurals, "verbs": verbs, "resourceNames": names})
}

fn random_subject(rng: &mut SeededRng, namespace: &str) -> Value {
    match rng.below(5) {
        0 | 1 => json!({"kind": "User", "name": pick(rng, &USERS).0}),
        2 => json!({"kind": "Group", "name": pick(rng, &GROUPS)}),
        3 if !namespace.is_empty() => json!({"kind": "ServiceAccount", "name": "bot"}),
        _ => json!({"kind": "ServiceAccount", "name": "bot", "namespace": pick(rng, &NAMESPACES)}),
    }
}

/// A role or a binding that the test creates, changes and deletes.
struct Slot {
    namespace: &'static str,
    is_binding: bool,
    name: String,
    object: Option<Value>,
}

impl Slot {
    fn random_object(&self, rng: &mut SeededRng) -> Value {
        let metadata = json!({"name": self.name});
        if !self.is_binding {
            let mut role = json!({"metadata": metadata, "rules": some(rng, 3, random_rule)});
            // No controller runs, so an aggregated role has only its own rules.
            if self.namespace.is_empty() && rng.chance(30) {
                let selector =
                    json!({"matchLabels": {"kubernetes.io/bootstrapping": "rbac-defaults"}});
                role["aggregationRule"] = json!({"clusterRoleSelectors": [selector]});
            }
            return role;
        }
        let is_local = !self.namespace.is_empty() && rng.chance(50);
        let kind = if is_local { "Role" } else { "ClusterRole" };
        let new = json!({"kind": kind, "name": format!("role-{}", rng.below(ROLES))});
        // The reference cannot change.
        let role = self.object.as_ref().map_or(new, |it| it["roleRef"].clone());
        let subjects = some(rng, 3, |rng| random_subject(rng, self.namespace));
        json!({"metadata": metadata, "roleRef": role, "subjects": subjects})
    }

    async fn change(&mut self, cluster: &Cluster, rng: &mut SeededRng) {
        let suffix = if self.is_binding { "bindings" } else { "s" };
        let collection = match self.namespace {
            "" => format!("{RBAC}/clusterrole{suffix}"),
            namespace => format!("{RBAC}/namespaces/{namespace}/role{suffix}"),
        };
        let path = format!("{collection}/{}", self.name);
        let object = self.random_object(rng);
        match (self.object.is_some(), rng.below(5)) {
            (false, 1..) => _ = cluster.write("POST", &collection, &object).await,
            (true, 0) => {
                self.object = None;
                return cluster.delete(&path).await;
            }
            (true, 1 | 2) => _ = cluster.write("PUT", &path, &object).await,
            _ => return,
        }
        self.object = Some(object);
    }
}

struct Read {
    user: usize,
    path: String,
    /// The apiserver allowed it last time, so the gateway may do so for a while.
    was_allowed: bool,
}

/// The outcome of one comparison of all reads.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) allowed: u64,
    pub(super) denied: u64,
    pub(super) revoked: u64,
}

pub(super) struct Differential {
    rng: SeededRng,
    users: Vec<User>,
    slots: Vec<Slot>,
    reads: Vec<Read>,
}

impl Differential {
    pub(super) async fn new(cluster: &Cluster, seed: u64) -> Self {
        for namespace in ["a", "b"] {
            let object = json!({"metadata": {"name": namespace}});
            cluster.write("POST", "/api/v1/namespaces", &object).await;
        }
        for node in ["n0", "n1"] {
            let object = json!({"metadata": {"name": node}});
            let volumes = json!([{"name": "config", "configMap": {"name": node}}]);
            let containers = json!([{"name": "main", "image": "image"}]);
            let mut pod = object.clone();
            pod["spec"] = json!({"nodeName": node, "containers": containers, "volumes": volumes});
            let leases = collection("coordination.k8s.io", "leases", "kube-node-lease");
            for (path, object) in [
                ("/api/v1/nodes", &object),
                (&leases, &object),
                ("/api/v1/namespaces/a/configmaps", &object),
                ("/api/v1/namespaces/b/configmaps", &object),
                ("/api/v1/namespaces/a/pods", &pod),
            ] {
                cluster.write("POST", path, object).await;
            }
        }
        let mut slots = Vec::new();
        for namespace in ["", "a", "b", "kube-node-lease"] {
            let roles = (0..ROLES).map(|n| (false, format!("role-{n}")));
            let bindings = (0..BINDINGS).map(|n| (true, format!("binding-{n}")));
            slots.extend(roles.chain(bindings).map(|(is_binding, name)| Slot {
                namespace,
                is_binding,
                name,
                object: None,
            }));
        }
        let mut rng = SeededRng::new(seed, 0);
        let reads = (0..READS).map(|_| Read {
            // The two real nodes read more than others.
            user: pick(&mut rng, &[0, 1, 2, 3, 4, 5, 6, 6, 6, 7, 7, 8, 9, 10]),
            path: random_path(&mut rng),
            was_allowed: false,
        });
        let reads = reads.collect();
        let mut differential = Differential {
            rng,
            users: Vec::new(),
            slots,
            reads,
        };
        differential.connect(cluster).await;
        differential
    }

    pub(super) async fn connect(&mut self, cluster: &Cluster) {
        self.users.clear();
        for (name, groups) in USERS {
            self.users.push(cluster.user(name, groups).await);
        }
    }

    pub(super) async fn random_policies(&mut self, cluster: &Cluster) {
        // Each resource is loaded, and past the review that its first local decision needs.
        let paths = RESOURCES.map(|it| format!("{}?resourceVersion=0", collection(it.0, it.1, "")));
        join_all(paths.iter().map(|it| cluster.reader.gateway.get(it))).await;
        for path in &paths {
            await_local(cluster, &cluster.reader.gateway, path).await;
        }
        let mut revoked = 0;
        let mut allowed = 0;
        let mut local = 0;
        for round in 0..sluice_e2e::scale(2, 4) {
            for slot in &mut self.slots {
                slot.change(cluster, &mut self.rng).await;
            }
            let changed = Instant::now();
            settle(cluster, round).await;
            let before = count(cluster, "allowedLocally").await;
            let tally = self.compare(changed).await;
            let status = status(cluster).await;
            eprintln!("round {round}: {tally:?}, {status}");
            assert_eq!(status["state"], "ready");
            assert!(tally.allowed > 70 && tally.denied > 70, "{tally:?}");
            local += count(cluster, "allowedLocally").await - before;
            revoked += tally.revoked;
            allowed += tally.allowed;
        }
        assert!(revoked > 0);
        assert!(local * 2 > allowed, "only {local} of {allowed} were local");
    }

    /// Asserts that each read has the apiserver's status. Only one that has lost its right since
    /// `changed` gets time for that.
    pub(super) async fn compare(&mut self, changed: Instant) -> Tally {
        let users = &self.users;
        let compared = futures_util::stream::iter(&mut self.reads).map(|read| async move {
            let user = &users[read.user];
            let path = read.path.as_str();
            let mut sent = changed.elapsed();
            let (mut ours, theirs) = tokio::join!(user.gateway.get(path), user.direct.get(path));
            let is_revoked = read.was_allowed && theirs.status == 403;
            while is_revoked && ours.status != 403 && sent < REVOKED_WITHIN {
                tokio::time::sleep(Duration::from_millis(250)).await;
                sent = changed.elapsed();
                ours = user.gateway.get(path).await;
            }
            assert_eq!(
                ours.status, theirs.status,
                "{:?}\n{ours:?}\n{theirs:?}",
                USERS[read.user]
            );
            read.was_allowed = theirs.status != 403;
            (read.was_allowed, is_revoked)
        });
        let mut tally = Tally::default();
        for (is_allowed, is_revoked) in compared.buffer_unordered(64).collect::<Vec<_>>().await {
            tally.allowed += u64::from(is_allowed);
            tally.denied += u64::from(!is_allowed);
            tally.revoked += u64::from(is_revoked);
        }
        tally
    }
}

/// Returns once the apiserver and the gateway have seen a later change of roles, cluster roles and
/// both kinds of binding.
async fn settle(cluster: &Cluster, round: usize) {
    let mut markers = Vec::new();
    for namespace in [None, Some("a")] {
        let name = format!("marker-{round}-{}", namespace.unwrap_or("all"));
        cluster
            .grant(namespace, "User", &name, pod_rules(&["list"]))
            .await;
        markers.push(cluster.user(&name, &[]).await);
    }
    // The gateway proves its copy of a kind current only after three uses, so each of the two
    // markers reads three times.
    for marker in markers.iter().cycle().take(6) {
        marker.direct.await_status(PODS_OF_A, 200).await;
        marker.gateway.get(PODS_OF_A).await;
    }
    for marker in &markers {
        await_local(cluster, &marker.gateway, PODS_OF_A).await;
    }
}
